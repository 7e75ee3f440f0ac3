"""Remembers what each stage of a run trains on and holds out, for the stages that follow.

The earlier data may be gone by then, so the run keeps hashes. A row is known again by its prompt,
by its question (overlap.py), or by all its values, which another prompt template leaves the same.
Every training row counts as trained on, whether or not it was drawn.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
import xxhash
from safetensors import SafetensorError
from safetensors.numpy import load, save

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.task.data.dataset import Dataset
from torchtitan_rl_ft.task.data.records import DataError
from torchtitan_rl_ft.task.data.scan import NEXT_PART
from torchtitan_rl_ft.task.data.stages import file_of

_CELLS = msgspec.json.Decoder(dict[str, msgspec.Raw])
_NULL = msgspec.Raw(b"null")


class Rows(NamedTuple):
    """Some rows of a data set."""

    data: Dataset
    rows: np.ndarray
    first_copy: int | None = None
    """If only an environment's seed tells the rows apart, the `Prompt.index` of row 0."""

    def tasks(self) -> list[np.ndarray]:
        """Hashes of each row that another task does not have."""
        entries, stored = self.data.entries[self.rows], self.data.store.data
        if self.first_copy is not None:
            return [entries["prompt"] + (self.first_copy + self.rows).astype("<u8")]
        spans = zip(entries["start"].tolist(), entries["size"].tolist(), strict=True)
        values = (stored[at : at + size].partition(NEXT_PART)[0] for at, size in spans)
        return [entries["prompt"], np.fromiter(map(_row_hash, values), "<u8")]

    def questions(self) -> list[np.ndarray]:
        """Their hashes, unless all rows end with the same instruction."""
        every = self.data.entries["question"]
        is_instruction = self.first_copy is not None or (len(every) > 1 and np.ptp(every) == 0)
        return [] if is_instruction else [every[self.rows]]


class UsedQuestions(NamedTuple):
    """Sorted hashes."""

    trained: np.ndarray = np.empty(0, "<u8")
    held_out: np.ndarray = np.empty(0, "<u8")

    @classmethod
    def of(cls, trained: Sequence[Rows], held_out: Sequence[Rows]) -> UsedQuestions:
        sides = trained, held_out
        questions = [_union(h for each in side for h in each.questions()) for side in sides]
        # The stage has such a last message on both sides, so it tells no tasks apart.
        shared = np.intersect1d(questions[0], questions[1])
        found = (
            _union([np.setdiff1d(asked, shared), *(h for each in side for h in each.tasks())])
            for side, asked in zip(sides, questions, strict=True)
        )
        return cls(*found)

    @classmethod
    def read(cls, folder: Path, stages: Sequence[str]) -> UsedQuestions:
        """Those of all the `stages`. Raises DataError, OSError."""
        found = []
        for number, name in enumerate(stages, 1):
            stored = _read(path := file_of(folder, name))
            if stored is None:
                raise DataError(
                    f"it is unknown what stage {number} has trained on and held out, because "
                    f"{path} is missing or damaged. Train one more step with that stage's data, "
                    "which writes the file, or start a new run from the run's export"
                )
            found.append(stored)
        return cls(_union(each.trained for each in found), _union(each.held_out for each in found))

    def has_trained(self, rows: Rows, by_question: bool) -> np.ndarray:
        """Return a mask of the `rows`."""
        return _among(self.trained, rows, by_question)

    def has_held_out(self, rows: Rows, by_question: bool) -> np.ndarray:
        return _among(self.held_out, rows, by_question)


def record(folder: Path, stage: str, trained: Sequence[Rows], held_out: Sequence[Rows]) -> None:
    """Each job of a stage has the same training rows, but may add evaluation data. Raises
    OSError."""
    stored = _read(path := file_of(folder, stage))
    if stored and all(stored.has_held_out(each, by_question=False).all() for each in held_out):
        return
    found = UsedQuestions.of(trained, held_out)
    if stored:
        found = found._replace(held_out=_union([found.held_out, stored.held_out]))
    write_atomic(path, save(found._asdict()))


def _read(path: Path) -> UsedQuestions | None:
    try:
        tensors = load(read_if_exists(path) or b"")
        return UsedQuestions(tensors["trained"], tensors["held_out"])
    except (SafetensorError, KeyError):
        return None


def _row_hash(row: bytes) -> int:
    """Neither the order of the columns, nor empty ones, nor a pass rate makes it another row."""
    kept = {name: v for name, v in _CELLS.decode(row).items() if v != _NULL and name != "pass_rate"}
    return xxhash.xxh3_64_intdigest(msgspec.json.encode(kept, order="sorted"))


def _among(known: np.ndarray, rows: Rows, by_question: bool) -> np.ndarray:
    if not len(known):
        return np.zeros(len(rows.rows), bool)
    own = np.stack(rows.tasks() + rows.questions() * by_question)
    return (known[np.searchsorted(known, own) % len(known)] == own).any(0)


def _union(hashes: Iterable[np.ndarray]) -> np.ndarray:
    return np.unique(np.concatenate([np.empty(0, "<u8"), *hashes]))
