"""Reads the image that a value of a row holds or names, checks it, and adds it to a pack."""

from __future__ import annotations

import base64
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import IO
from urllib.parse import unquote

import xxhash

from torchtitan_rl_ft.base.limits import MAX_IMAGE_BYTES
from torchtitan_rl_ft.models.images.marks import Mark, digest_of
from torchtitan_rl_ft.models.images.packs import PackWriter
from torchtitan_rl_ft.task.data.image_checks import ImageChecks
from torchtitan_rl_ft.task.data.records import BadRow, excerpt

EMBEDDED = re.compile(
    r"data:image\\?/[\w.+-]+;base64,|iVBORw0KGg|/9j\\?/|R0lGOD[dl]h|UklGR.{6,9}XRUJQ"
    r"|SUkqA|TU0AK|Qk.{6,9}AAAAA|AAAA.GZ0eXB(hdmlm|oZWlj)"
)
"""How PNG, JPEG, GIF, WebP, TIFF, BMP, AVIF and HEIC begin in Base64. JSON may escape a slash."""

_EMBEDDED_PARTS = ("base64,", "iVBO", "/9j", "R0lG", "UklG", "SUkqA", "TU0AK", "AAAA")
"""Each alternative of EMBEDDED has one of these."""

URL = re.compile(r"(?i)(https?|ftp|s3|gs|hf)://")
_NOTED_MISSES = 100


class PackNeeded(Exception):
    """A scan that was begun without a pack has met an image."""


@dataclass(frozen=True)
class PackSummary:
    count: int
    size: int
    checksum: str
    stamps: dict[str, int]
    """Of the files that the scan has read or missed, by path."""

    def is_in(self, path: Path) -> bool:
        try:
            with open(path, "rb") as file:
                return _checksum(file) == self.checksum
        except OSError:
            return False

    def is_current(self, path: Path) -> bool:
        """Whether a new scan would give the pack at `path`."""
        unchanged = all(_stamp(file) == stamp for file, stamp in self.stamps.items())
        return unchanged and (not self.count or self.is_in(path))


class ImageFiles:
    def __init__(self, out: IO[bytes] | None, checks: ImageChecks) -> None:
        """`out` is an empty file for the pack."""
        self._out, self._pack = out, PackWriter(out) if out else None
        self._checks = checks
        self._stamps: dict[str, int] = {}
        self.marks: dict[str, str] = {}
        """By digest."""

    def add(self, source: str | bytes, folder: Path) -> str:
        """The mark for bytes, Base64 or a path from `folder`. Raises BadRow, PackNeeded."""
        if self._pack is None:
            raise PackNeeded
        name = ""
        try:
            if isinstance(source, bytes):
                data = source
            elif is_embedded(source):
                data = base64.b64decode(source.rpartition(",")[2] + "==", "-_")
            elif URL.match(source):
                name = f"{excerpt(source)}: "
                raise ValueError("URLs are not fetched; download it, and give its path")
            else:
                path = path_of(source, folder)
                name = f"{excerpt(path, 300)}: "
                data = self._read(path)
            _check_size(len(data))
            digest = digest_of(data)
            if digest not in self.marks:
                mark = str(Mark(digest, *self._checks.size(digest, data)))
                self.marks[self._pack.add(data)] = mark
        except ValueError as e:
            raise BadRow(f"{name}{e}") from None
        return self.marks[digest]

    def exists(self, source: str, folder: Path) -> bool:
        """Whether a text that may mean something else is the path of an image."""
        path = path_of(source, folder)
        if os.path.isfile(path) and os.access(path, os.R_OK):
            with open(path, "rb") as file:
                return is_embedded(file.read(32))
        if len(self._stamps) < _NOTED_MISSES:
            self._stamps[path] = _stamp(path)
        return False

    def finish(self) -> PackSummary | None:
        """None if the rows depend on no other file."""
        if self._out is None or self._pack is None or not (self.marks or self._stamps):
            return None
        self._pack.finish()
        return PackSummary(len(self.marks), self._out.tell(), _checksum(self._out), self._stamps)

    def _read(self, path: str) -> bytes:
        self._stamps[path] = _stamp(path)
        try:
            _check_size(os.path.getsize(path))
            if not os.path.isfile(path):
                raise ValueError("it is not a regular file")
            with open(path, "rb") as file:
                return file.read()
        except OSError as e:
            remedy = "; correct the path, or set data.image_folder to the folder where it starts"
            raise ValueError(f"{e.strerror}{remedy * isinstance(e, FileNotFoundError)}") from e


def is_embedded(source: str | bytes) -> bool:
    text = source if isinstance(source, str) else base64.b64encode(source[:32]).decode()
    return bool(EMBEDDED.match(text)) and "." not in text[-6:]


def has_embedded(text: str) -> bool:
    """For a very long text, in which the pattern alone would search for seconds."""
    return any(part in text for part in _EMBEDDED_PARTS) and bool(EMBEDDED.search(text))


def _check_size(size: int) -> None:
    if size > MAX_IMAGE_BYTES:
        raise ValueError(f"it is larger than the limit of {MAX_IMAGE_BYTES >> 20} MiB; shrink it")


def path_of(source: str, folder: Path) -> str:
    """As written, or else with the escapes of a file URI and the backslashes of Windows read."""
    name = source.removeprefix("file://")
    spellings = name, (name if name == source else unquote(name)).replace("\\", "/")
    literal, other = (os.path.join(folder, os.path.expanduser(each)) for each in spellings)
    return literal if literal == other or os.path.exists(literal) else other


def _stamp(path: str) -> int:
    try:
        stat = os.stat(path)
    except (OSError, ValueError):
        return 0
    return hash((stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns))


def _checksum(file: IO[bytes]) -> str:
    digest = xxhash.xxh3_128()
    file.seek(0)
    while chunk := file.read(1 << 20):
        digest.update(chunk)
    return digest.hexdigest()
