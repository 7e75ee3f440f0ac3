"""Image files, stored once each in a few large files.

A pack holds the files' bytes, an index that is sorted by digest, the number of images, and a
signature. It is read without a memory map, so failing storage raises an error instead of a signal.
"""

from __future__ import annotations

import bisect
import contextlib
import io
import os
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import IO

from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.models.images.marks import DIGEST_CHARS, digest_of

SUFFIX = ".pack"
_SIGNATURE = b"TTIMAGE1"
_ENTRY = struct.Struct(f"<{DIGEST_CHARS}sQQ")  # digest, start, size
_FOOTER = struct.Struct("<Q8s")


class ImageLost(Exception):
    """A stored image is missing or damaged."""


class PackWriter:
    def __init__(self, out: IO[bytes]) -> None:
        """`out` is an empty file."""
        self._out = out
        self._entries: dict[str, bytes] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, data: bytes) -> str:
        """Returns the digest."""
        digest = digest_of(data)
        if digest not in self._entries:
            self._entries[digest] = _ENTRY.pack(digest.encode(), self._out.tell(), len(data))
            self._out.write(data)
        return digest

    def finish(self) -> None:
        self._out.writelines(sorted(self._entries.values()))
        self._out.write(_FOOTER.pack(len(self), _SIGNATURE))
        self._out.flush()


class Pack:
    """Reads an open file, from any thread. All methods raise OSError, and ValueError for damage."""

    def __init__(self, file: IO[bytes]) -> None:
        self.file = file
        end = os.fstat(file.fileno()).st_size - _FOOTER.size
        self._count, signature = _FOOTER.unpack(self._read(end, _FOOTER.size))
        self._index = end - self._count * _ENTRY.size
        if signature != _SIGNATURE or self._index < 0:
            raise ValueError("it is cut off")

    def get(self, digest: str) -> bytes | None:
        key = digest.encode()
        i = bisect.bisect_left(range(self._count), key, key=lambda i: self._entry(i)[0])
        return self._image(i) if i < self._count and self._entry(i)[0] == key else None

    def _entry(self, i: int) -> tuple[bytes, int, int]:
        return _ENTRY.unpack(self._read(self._index + i * _ENTRY.size, _ENTRY.size))

    def _image(self, i: int) -> bytes:
        key, start, size = self._entry(i)
        if start + size > self._index or digest_of(data := self._read(start, size)).encode() != key:
            raise ValueError("an image does not match its digest")
        return data

    def _read(self, start: int, size: int) -> bytes:
        if start < 0 or len(data := os.pread(self.file.fileno(), size, start)) != size:
            raise ValueError("it is cut off")
        return data


def write_pack(path: Path, images: Iterable[bytes]) -> None:
    """Store image files that fit into memory together. Raises OSError."""
    writer = PackWriter(out := io.BytesIO())
    for data in images:
        writer.add(data)
    writer.finish()
    write_atomic(path, out.getvalue())


def read_image(folder: Path, digest: str) -> bytes:
    """The verified bytes from any pack in `folder`, which is usually `RunFolder.images`. It waits
    for failing storage, so an event loop must call it in a thread. Raises ImageLost."""

    def read() -> bytes:
        problem = f"{folder} lacks it"
        for path in sorted(p for p in folder.iterdir() if p.suffix == SUFFIX):
            try:
                with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
                    data = Pack(file).get(digest)
                    if data is not None:
                        return data
            except ValueError as e:
                problem = f"{path} is damaged ({e})"
        raise ValueError(problem)

    try:
        return patiently(folder, read)
    except (OSError, ValueError) as e:
        raise ImageLost(
            f"image {digest} cannot be read: {e}; start the job again, which copies the images "
            "from the data"
        ) from e
