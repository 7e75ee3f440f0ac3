"""Reads the training responses that a run keeps: `responses/step-N.jsonl`, one line each."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.base.events.json_text import parse
from torchtitan_rl_ft.base.run_folder import RunFolder

STEP_FILE = r"step-(\d+)\.jsonl"

EXTREMES = 5
"""A step's file begins with this many of its best responses, and as many of its worst."""


class KeptResponse(msgspec.Struct, kw_only=True):
    """One response or episode. docs/reference/responses.md describes the fields."""

    step: int
    row: int
    origin: str
    set: str | msgspec.UnsetType = msgspec.UNSET
    epoch: int = 0
    group: int = 0
    sample: int = 0
    reward: float | None
    rewards: dict[str, float | None] = {}
    finish_reason: str | None = None
    tokens: int = 0
    prompt: str
    response: str
    observations: list[tuple[int, int]] = []
    sequences: list[int] | msgspec.UnsetType = msgspec.UNSET
    answer: Any = None
    dropped: str | None = None
    batch_digest: str = ""
    batch_size: int = 0
    thumbnails: dict[str, str] | msgspec.UnsetType = msgspec.UNSET

    def without_thumbnails(self) -> dict[str, Any]:
        fields = msgspec.structs.asdict(self).items()
        return {k: v for k, v in fields if k != "thumbnails" and v is not msgspec.UNSET}

    def turns(self) -> list[list[tuple[bool, str]]]:
        """The parts of `response` in each sequence, each with whether the model wrote it. A later
        sequence begins with its prompt."""
        edges = itertools.pairwise([0, *itertools.chain(*self.observations), len(self.response)])
        starts, sequences = set(self.sequences or ()), [[]]
        for i, (a, b) in enumerate(edges):
            if i % 2 and a in starts:
                sequences.append([])
            sequences[-1].append((i % 2 == 0, self.response[a:b]))
        return sequences


def row_number(origin: str, index: int) -> int:
    """The number by which messages name a prompt: its line or row in a file, or else its index."""
    found = re.search(r"(?:, line|, row|^row|^number) (\d+)(?: of .+)?$", origin)
    return int(found[1]) if found else index


def step_file(folder: RunFolder, step: int) -> Path:
    return folder.responses / f"step-{step}.jsonl"


def dropped_file(folder: RunFolder) -> Path:
    return folder.responses / "dropped.jsonl"


def kept_steps(folder: RunFolder) -> list[int]:
    """In ascending order. Raises OSError."""
    names = os.listdir(folder.responses) if folder.responses.is_dir() else []
    return sorted(int(m[1]) for m in map(re.compile(STEP_FILE).fullmatch, names) if m)


def read_responses(
    path: Path, on_damage: Callable[[Path], None] = lambda path: None
) -> Iterator[KeptResponse]:
    """Skips damaged lines. A running job may have removed the file, which then has no responses.
    Raises OSError."""
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
        for line in file:
            try:
                yield msgspec.convert(parse(line), KeptResponse)
            except (ValueError, msgspec.ValidationError):
                on_damage(path)


def read_extremes(folder: RunFolder, step: int) -> list[KeptResponse]:
    """A step's best and worst responses, without reading the others. Raises OSError."""
    return list(itertools.islice(read_responses(step_file(folder, step)), 2 * EXTREMES))


def rank(reward: float | None, sample: int, group: int) -> tuple[float, int, int]:
    """Sorts the best first and the unscored last. Among equals, prompts take turns."""
    return math.inf if reward is None else -reward, sample, group


def best_and_worst(
    responses: Iterable[KeptResponse], count: int
) -> tuple[list[KeptResponse], list[KeptResponse]]:
    """Up to `count` of each, the most extreme first. No response is in both lists. Unscored ones
    count only if all are."""
    ranked = sorted(responses, key=lambda r: rank(r.reward, r.sample, r.group))
    ranked = [r for r in ranked if r.reward is not None] or ranked
    half = (len(ranked) + 1) // 2
    return ranked[:half][:count], ranked[half:][::-1][:count]
