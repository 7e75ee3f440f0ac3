"""Stores the records of tokens, in files beside those of the batches.

    partials/GROUP         grows with the samples of a pending group
    records/GROUP-FILE     has the samples of an accepted group, until its batch is freed

The database has only the `Place` of each piece, which it gets after the piece is written. So no
transaction grows with the records, and sealing a batch does not copy them.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import secrets
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from pathlib import Path

import msgspec
import numpy as np

from torchtitan_rl_ft.base.files import fsync_dir
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.journal.batch_records import (
    Place,
    RecordsCorrupt,
    checksum,
    checksum_of_parts,
    in_reads,
)
from torchtitan_rl_ft.journal.errors import JournalCorrupt, JournalWriteError
from torchtitan_rl_ft.journal.token_records import SampleRecords

PARTIALS, ACCEPTED = "partials", "records"

PARTIAL_FILE = 0
"""The `Place.file` of a pending group's records."""

WRITE_BYTES = 1 << 20


class RecordFiles:
    """Any thread may call the methods, which block for as long as the storage takes.

    Args:
        folder: That of the batches' files.
    """

    def __init__(self, folder: Path, durable: bool = True) -> None:
        self._folder, self._durable = folder, durable

    def path(self, group_id: int, file: int = PARTIAL_FILE) -> Path:
        if file == PARTIAL_FILE:
            return self._folder / PARTIALS / str(group_id)
        return self._folder / ACCEPTED / f"{group_id}-{file:016x}"

    @property
    def has_partials(self) -> bool:
        return (self._folder / PARTIALS).is_dir()

    def append(self, group_id: int, pieces: Sequence[SampleRecords], *, sync: bool) -> list[str]:
        """Add to the file of a pending group, and return the places as text for `restore`.

        Without `sync`, a crash of the host may lose the pieces. Raises JournalWriteError.
        """
        path, blobs = self.path(group_id), [piece.tobytes() for piece in pieces]

        def append() -> int:
            is_new = not path.exists()
            with self._opened(path, "ab", sync=sync) as write:
                start = write(b"".join(blobs))
            if is_new:
                self._sync_folder(path)
            return start

        with _writing(path):
            starts = itertools.accumulate(map(len, blobs), initial=patiently(path, append))
        places = (
            Place(group_id, PARTIAL_FILE, start, len(blob), checksum(blob))
            for start, blob in zip(starts, blobs, strict=False)
        )
        return [msgspec.json.encode(place).decode() for place in places]

    def restore(self, places: Sequence[str | None]) -> list[SampleRecords]:
        """Read what `append` has written. A piece that is lost or damaged comes back empty, so its
        tokens are generated again."""
        found = []
        for text in places:
            found.append(SampleRecords())
            with contextlib.suppress(JournalCorrupt, RecordsCorrupt, ValueError):
                if text is not None:
                    place = msgspec.json.decode(text, type=Place)
                    found[-1] = place.decode(self.read([place]))
        return found

    def write(self, group_id: int, samples: Sequence[SampleRecords]) -> list[Place]:
        """Write the file of a finished group atomically. Raises JournalWriteError.

        Its name follows from its content. A rollout process that has been replaced, but still runs,
        therefore cannot overwrite its successor's file, and equal samples give equal batches.
        """
        temp = self._folder / ACCEPTED / f"{group_id}-{secrets.token_hex(4)}.tmp"

        def write() -> list[Place]:
            with self._opened(temp, "wb", sync=True) as write:
                found = [_write_sample(write, sample) for sample in samples]
            file = checksum(msgspec.json.encode(found)) | 1  # never PARTIAL_FILE
            self._sync_folder(temp.replace(self.path(group_id, file)))
            return [Place(group_id, file, *each) for each in found]

        with _writing(temp):
            return patiently(temp, write)

    def copy_in(self, group_id: int, file: int, data: bytes | memoryview) -> None:
        """Store a group's file from another journal, before its batch. Raises JournalWriteError."""
        path = self.path(group_id, file)

        def write() -> None:
            with self._opened(path, "wb", sync=True) as write:
                write(data)
            self._sync_folder(path)

        with _writing(path):
            patiently(path, write)

    def read(self, places: Sequence[Place]) -> memoryview:
        """Return the bytes at `places`, after checking them. Raises JournalCorrupt."""
        data = np.empty(sum(place.size for place in places), np.uint8).data
        at = 0
        for place in places:
            path, part = self.path(place.group_id, place.file), data[at : at + place.size]
            try:
                patiently(path, functools.partial(_read, path, place.start, part))
                problem = "" if checksum(part) == place.checksum else "they are damaged"
            except OSError as e:
                problem = str(e.strerror)
            if problem:
                raise JournalCorrupt(
                    f"{path}: cannot read the records of prompt group {place.group_id} "
                    f"({problem}): restore the file from a copy, or go back to a checkpoint with "
                    "`torchtitan rollback`"
                )
            at += place.size
        return data

    def verify(self, places: Iterable[Place]) -> None:
        """Raises JournalCorrupt."""
        for some in in_reads(places):
            self.read(some)

    def of_groups(self, kind: str, group_ids: Collection[int]) -> list[Path]:
        """The complete files that these groups have in PARTIALS or ACCEPTED. Raises OSError."""
        found = (paths for group_id, paths in self._by_group(kind).items() if group_id in group_ids)
        return [path for paths in found for path in paths if not path.suffix]

    def _by_group(self, kind: str) -> dict[int, list[Path]]:
        paths: dict[int, list[Path]] = {}
        for path in glob(self._folder / kind, "[0-9]*"):
            number = path.name.partition("-")[0]
            if number.isdecimal():
                paths.setdefault(int(number), []).append(path)
        return paths

    def remove(self, kind: str, unwanted: Callable[[Collection[int]], Iterable[int]]) -> None:
        """Remove files from PARTIALS or ACCEPTED. `unwanted` gets the ids of the groups that have
        any, and chooses among them. Raises JournalWriteError."""

        def remove() -> None:
            paths = self._by_group(kind)
            for group_id in unwanted(paths.keys()) if paths else ():
                for path in paths[group_id]:
                    path.unlink(missing_ok=True)

        with _writing(self._folder / kind):
            patiently(self._folder, remove)

    @contextlib.contextmanager
    def _opened(
        self, path: Path, mode: str, *, sync: bool
    ) -> Generator[Callable[[bytes | memoryview], int]]:
        """Yield a function that writes bytes, and returns where in the file they begin."""
        if not path.parent.is_dir():
            path.parent.mkdir(exist_ok=True)
            self._sync_folder(path.parent)
        with open(path, mode) as file:

            def write(data: bytes | memoryview) -> int:
                file.write(data)
                file.flush()
                return file.tell() - len(data)

            yield write
            if sync and self._durable:
                os.fsync(file)

    def _sync_folder(self, entry: Path) -> None:
        if self._durable:
            fsync_dir(entry.parent)


def _write_sample(write: Callable[[bytes], int], sample: SampleRecords) -> tuple[int, int, int]:
    """Return the start, the size and the checksum of the sample's place."""
    start = write(b"")

    def written() -> Iterator[bytes]:
        for block in sample.blocks(WRITE_BYTES):
            write(block)
            yield block

    digest = checksum_of_parts(written())
    return start, write(b"") - start, digest


def _read(path: Path, start: int, into: memoryview) -> None:
    with open(path, "rb") as file:
        file.seek(start)
        if file.readinto(into) < len(into):
            raise OSError(0, "the file is too short")


@contextlib.contextmanager
def _writing(path: Path) -> Generator[None]:
    try:
        yield
    except OSError as e:
        raise JournalWriteError(
            f"cannot write {path}: {e.strerror}. Free space or repair the disk, then start the "
            "job again"
        ) from e
