"""Reads the records of a sealed batch, which stay in the files of its prompt groups.

They can be many times as large as the batch, so a trainer fetches only those of its own samples.
The batch has a checksum for each sample's records, so its digest covers them too.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Annotated, NamedTuple, Protocol

import msgspec
import numpy as np
import xxhash

from torchtitan_rl_ft.journal.token_records import SampleRecords
from torchtitan_rl_ft.models.token_records.kind import name_of
from torchtitan_rl_ft.models.token_records.rows import Records

RECORD_KEYS = "record_keys"
"""In the `meta` of a batch or a group that has records: the `RecordKind.key` of each kind."""

PLACE_ARRAYS = ("record_files", "record_starts", "record_sizes", "record_checksums")
"""The arrays [N] of a batch or a group that give, with the group's id, each sample's `Place`."""

READ_BYTES = 16 << 20
"""The most that is read at once, unless a single sample has more."""


class RecordsCorrupt(Exception):
    """Records do not match their checksum."""


class Place(NamedTuple):
    """Where the bytes of one sample's records are."""

    group_id: int
    file: int
    start: Annotated[int, msgspec.Meta(ge=0)]
    size: Annotated[int, msgspec.Meta(ge=0)]
    checksum: int

    def decode(self, data: bytes | memoryview) -> SampleRecords:
        """Raises RecordsCorrupt."""
        if checksum(data) != self.checksum:
            raise RecordsCorrupt(f"the records of group {self.group_id} are damaged")
        return SampleRecords.frombytes(data)


Read = Callable[[Sequence[Place]], bytes | memoryview]
"""Returns the bytes at these places, one after the other."""


class Peers(Protocol):
    """The ranks that train the same samples, by tensor or context parallelism."""

    count: int
    index: int

    def on_all[T](self, call: Callable[[], T]) -> T:
        """Return `call()`. All ranks of the group must call this, and all raise if a call does."""
        ...

    def exchange(self, own: bytearray, sizes: Sequence[int]) -> list[bytearray]:
        """Return each peer's `own` bytes, which have these sizes. All peers must call this."""
        ...


def checksum(data: bytes | memoryview) -> int:
    """It has 63 bits, to fit into an int64."""
    return checksum_of_parts([data])


def checksum_of_parts(parts: Iterable[bytes | memoryview]) -> int:
    """The `checksum` of the joined parts."""
    digest = xxhash.xxh3_64()
    for part in parts:
        digest.update(part)
    return digest.intdigest() >> 1


def in_reads(places: Iterable[Place]) -> Iterator[list[Place]]:
    """Divide `places` into lists of at most READ_BYTES."""
    some, size = [], 0
    for place in places:
        if some and size + place.size > READ_BYTES:
            yield some
            some, size = [], 0
        some.append(place)
        size += place.size
    if some:
        yield some


class BatchRecords:
    """Keeps the records that it has read. Each sample's tracks begin at its first token."""

    def __init__(self, read: Read, peers: Peers | None = None) -> None:
        self.read, self._peers = read, peers
        self._known: dict[Place, SampleRecords] = {}
        self._exchanged: set[Place] = set()  # the same on all peers, unlike `_known`

    def load_together(self, places: Iterable[Place]) -> None:
        """Like `load`, but each peer reads only a part, and sends it to the others. All ranks of
        the group must call this, and peers with the same places.

        If a read fails, all ranks raise, because they then save their last commit together.
        """
        peers = self._peers
        if peers is None:
            return self.load(places)
        if peers.count == 1:
            return peers.on_all(lambda: self.load(places))
        new = [place for place in dict.fromkeys(places) if place not in self._exchanged]
        reads = list(in_reads(new))
        reads += [[]] * (-len(reads) % peers.count)
        mine = reads[peers.index :: peers.count]
        fetched = peers.on_all(lambda: [bytearray(self.read(p) if p else b"") for p in mine])
        for parts, own in zip(itertools.batched(reads, peers.count), fetched, strict=True):
            sizes = [sum(place.size for place in part) for part in parts]
            for part, data in zip(parts, peers.exchange(own, sizes), strict=True):
                self._keep(part, memoryview(data))
        self._exchanged.update(new)

    def load(self, places: Iterable[Place]) -> None:
        """Raises RecordsCorrupt, and the errors of `read`."""
        for some in in_reads(p for p in dict.fromkeys(places) if p not in self._known):
            self._keep(some, memoryview(self.read(some)))

    def _keep(self, places: Sequence[Place], data: memoryview) -> None:
        at = 0
        for place in places:
            self._known[place] = place.decode(data[at : at + place.size])
            at += place.size

    def of(self, place: Place, name: str) -> Records:
        self.load([place])
        (track,) = (t for key, t in self._known[place].tracks.items() if name_of(key) == name)
        return track.joined()


def place_arrays(places: Sequence[Place]) -> dict[str, np.ndarray]:
    columns = np.array(places, np.int64).reshape(-1, len(Place._fields)).T[1:]
    return {name: column.copy() for name, column in zip(PLACE_ARRAYS, columns, strict=True)}
