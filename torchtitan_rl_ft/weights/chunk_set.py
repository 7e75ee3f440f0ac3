"""Which chunks of a version a weight server holds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Set

import numpy as np


class ChunkSet(Set[int]):
    """An immutable set of chunk indices, stored as the bits of one integer.

    A large version has 160,000 chunks, and serving compares the sets of all nodes before each
    transfer. That takes microseconds with bits, and milliseconds for each pair of Python's sets.
    """

    def __init__(self, bits: int = 0) -> None:
        self.bits = bits

    @classmethod
    def of(cls, indices: Iterable[int]) -> ChunkSet:
        """No index may be negative."""
        if isinstance(indices, ChunkSet):
            return indices
        flags = np.bincount(np.fromiter(indices, np.int64))
        return cls(int.from_bytes(np.packbits(flags, bitorder="little").tobytes(), "little"))

    _from_iterable = of  # pyrefly: ignore[bad-override]

    def hex(self) -> str:
        """The short form in messages."""
        return f"{self.bits:x}"

    def indices(self) -> np.ndarray:
        """In ascending order."""
        packed = self.bits.to_bytes(self.bits.bit_length() // 8 + 1, "little")
        flags = np.unpackbits(np.frombuffer(packed, np.uint8), bitorder="little")
        return np.flatnonzero(flags.view(bool))

    def __iter__(self) -> Iterator[int]:
        return iter(self.indices().tolist())

    def __len__(self) -> int:
        return self.bits.bit_count()

    def __bool__(self) -> bool:
        return bool(self.bits)

    def __contains__(self, index: object) -> bool:
        return isinstance(index, int) and index >= 0 and bool(self.bits >> index & 1)

    def __or__(self, other: Iterable[int]) -> ChunkSet:  # pyrefly: ignore[bad-override]
        return ChunkSet(self.bits | ChunkSet.of(other).bits)

    def __and__(self, other: Iterable[int]) -> ChunkSet:
        return ChunkSet(self.bits & ChunkSet.of(other).bits)

    def __sub__(self, other: Iterable[int]) -> ChunkSet:
        return ChunkSet(self.bits & ~ChunkSet.of(other).bits)

    def __repr__(self) -> str:
        return f"ChunkSet.of({list(self)})"
