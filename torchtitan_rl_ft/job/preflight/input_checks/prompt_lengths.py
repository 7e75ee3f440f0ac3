"""Renders a job's rows before it starts, and measures the prompts that may be too long."""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import jinja2
import xxhash

import torchtitan_rl_ft
from torchtitan_rl_ft.task.chat import run_date
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.data import cache
from torchtitan_rl_ft.task.data.token_counts import TokenCounts
from torchtitan_rl_ft.task.plugins.protocols import Prompt

if TYPE_CHECKING:
    from torchtitan_rl_ft.task.data.prompt_source import DatasetSource

MEASURED_BYTES = 8 << 20
"""The most text that is tokenized, which takes a few seconds."""

TYPICAL_CHARS = 2 << 20
"""About the most text that is tokenized only to show typical lengths."""


class Survey(NamedTuple):
    """What rendering a job's rows has shown. Of large data, only some rows are rendered."""

    checked: int
    """The number of rows that were rendered."""

    skipped: int
    """The number of those that the chat template refuses, and the job skips."""

    long: list[tuple[int, str]]
    """The length and the origin of each prompt that was found to exceed the limit."""

    complete: bool
    """Whether no other prompt can exceed it."""

    longest: int = 0
    """The most tokens of any prompt that was tokenized."""


def survey(
    data: DatasetSource, counts: TokenCounts, limits: Mapping[str, int], added: Mapping[str, int]
) -> Survey:
    """Render the rows, and tokenize the prompts whose size in bytes does not prove that they fit.

    `limits` and the tokens that are `added` to each prompt go by the set's name. Raises ConfigError
    for a row that the chat template refuses, unless the job skips it.
    """
    from torchtitan_rl_ft.task.data.extremes import rows_to_check  # imports numpy

    rows = rows_to_check(data.rows, data.extremes)
    room = {name: limit - added[name] for name, limit in limits.items()}
    bounds = [
        (_most_tokens(p, counts.codec) - room[p.data_set], p.index) for p in data.rendered(rows)
    ]
    doubtful = sorted((each for each in bounds if each[0] > 0), reverse=True)
    prompts, spent, complete = [], 0, len(rows) == data.rows
    for prompt in data.rendered(index for _, index in doubtful):
        if spent > MEASURED_BYTES:
            complete = False
            break
        spent += len(prompt.text)
        prompts.append(prompt)
    counted = zip(prompts, counts.of([p.text for p in prompts]), strict=True)
    lengths = [count.tokens + added[p.data_set] for p, count in counted]
    long = [(n, p.origin) for n, p in zip(lengths, prompts, strict=True) if n > limits[p.data_set]]
    return Survey(len(rows), len(rows) - len(bounds), long, complete, max(lengths, default=0))


def typical(prompts: Sequence[Prompt]) -> Sequence[Prompt]:
    """All `prompts`, or if they have much text, some at evenly spaced ranks of size. These include
    the shortest, the median and the longest."""
    size = sum(len(prompt.text) for prompt in prompts)
    if size <= TYPICAL_CHARS:
        return prompts
    ranked = sorted(prompts, key=lambda prompt: len(prompt.text))
    gaps = 2 * math.ceil(len(ranked) * TYPICAL_CHARS / size / 2)
    return [ranked[i * (len(ranked) - 1) // gaps] for i in range(gaps + 1)]


def fitting_prompts(data: DatasetSource, counts: TokenCounts, limits: dict[str, int]) -> int:
    """How many training prompts fit the limit of their set. That takes a pass over all rows, so
    the number is cached. Raises ConfigError like `survey`."""
    vision = data.image_count and (counts.codec.vision, counts.codec.max_image_pixels)
    request = _program_key(), data.training_key, counts.tokenizer_key, vision, limits
    known = cache.recall(request, tuple[int, dict[str, str]])
    if known:
        found, dates = known
        if all(run_date.strftime(format) == text for format, text in dates.items()):
            return found
    by_set = itertools.groupby(data.training_prompts(), lambda prompt: prompt.data_set)
    found = sum(counts.at_most(limits[name], (p.text for p in own)) for name, own in by_set)
    cache.remember(request, (found, run_date.printed()))
    return found


def _program_key() -> object:
    """Identify this program for the cache, because another version may render the same rows
    differently."""
    source = sorted(Path(torchtitan_rl_ft.__file__).parent.rglob("*.py"))
    digest = xxhash.xxh3_128_digest(b"\0".join(path.read_bytes() for path in source))
    return digest, jinja2.__version__, sys.version


def _most_tokens(prompt: Prompt, codec: Codec) -> int:
    """Return an upper bound on a prompt's tokens. A token of text has at least one byte."""
    return len(prompt.text.encode()) + sum(image.length for image in codec.images(prompt.text))
