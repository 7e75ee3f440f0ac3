"""The records of one kind for a sequence of tokens."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import DTypeLike

LENGTH = np.dtype("<i4")


@dataclass(frozen=True, slots=True, eq=False)
class Records:
    """One row of values for each token. Rows may differ in length, and a token without a record has
    an empty one. Objects share their arrays, so never write to them."""

    lengths: np.ndarray
    """[tokens], int32."""

    values: np.ndarray
    """[sum of lengths]: the rows, one after the other. The type may be a structured one."""

    @classmethod
    def ragged(cls, lengths: Sequence[int] | np.ndarray, values: np.ndarray) -> Records:
        """Raises ValueError if the lengths do not divide `values` into rows."""
        counts = np.ascontiguousarray(lengths, LENGTH)
        if values.ndim != 1 or counts.min(initial=0) < 0 or counts.sum() != len(values):
            raise ValueError(f"rows of {counts.sum()} values in all have the shape {values.shape}")
        return cls(counts, np.ascontiguousarray(values))

    @classmethod
    def fixed(cls, rows: np.ndarray) -> Records:
        """From an array [tokens, width]."""
        tokens, width = rows.shape
        return cls(np.full(tokens, width, LENGTH), np.ascontiguousarray(rows).reshape(-1))

    @classmethod
    def blank(cls, tokens: int, dtype: DTypeLike) -> Records:
        """For tokens that have no record."""
        return cls(np.zeros(tokens, LENGTH), np.empty(0, dtype))

    @classmethod
    def joined(cls, parts: Sequence[Records]) -> Records:
        """There must be at least one part."""
        if len(parts) == 1:
            return parts[0]
        lengths = np.concatenate([part.lengths for part in parts])
        return cls(lengths, np.concatenate([part.values for part in parts]))

    def __len__(self) -> int:
        return len(self.lengths)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Records) or not np.array_equal(self.lengths, other.lengths):
            return False
        return np.array_equal(self.values, other.values)

    @property
    def nbytes(self) -> int:
        return self.lengths.nbytes + self.values.nbytes

    def offsets(self) -> np.ndarray:
        """[tokens + 1]: row i is `values[offsets[i] : offsets[i + 1]]`."""
        return np.concatenate([[0], np.cumsum(self.lengths, dtype=np.int64)])

    def between(self, start: int, end: int) -> Records:
        """The rows from `start` up to `end`, without a copy."""
        lengths = self.lengths[start:end]
        first = int(self.lengths[:start].sum())
        return Records(lengths, self.values[first : first + int(lengths.sum())])

    def dense(self, width: int) -> np.ndarray:
        """An array [tokens, width], in which zeros fill the shorter rows."""
        if self.lengths.max(initial=0) > width:
            raise ValueError(f"a row has {self.lengths.max()} values, more than {width}")
        rows = np.zeros((len(self), width), self.values.dtype)
        full = self.lengths == width
        if int(full.sum()) * width == len(self.values):  # this needs no mask for each value
            rows[full] = self.values.reshape(int(full.sum()), width)
        else:
            rows[np.arange(width) < self.lengths[:, None]] = self.values
        return rows
