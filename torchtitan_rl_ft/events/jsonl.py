"""Read JSON Lines files while they are being written."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Generic, TypeVar

from torchtitan_rl_ft.events import json_text

BLOCK_BYTES = 2**17
"""A block is decoded at once, and its events take about 15 times its size."""

T = TypeVar("T")


def parse_object(line: bytes) -> Any:
    value = json_text.parse(line)
    return value if isinstance(value, dict) else None


class JsonlTail(Generic[T]):
    """Returns the complete lines appended since the last read. The file need not exist yet."""

    def __init__(
        self,
        path: Path,
        *,
        from_end: bool = False,
        offset: int = 0,
        parse: Callable[[bytes], T | None] = parse_object,
    ) -> None:
        """`parse` returns None or raises ValueError for a line that it cannot read."""
        self._path, self._parse = path, parse
        self.offset = self.size() if from_end else offset
        self.unreadable = 0

    def size(self) -> int:
        """The size of the file in bytes, or 0 if it does not exist."""
        try:
            return self._path.stat().st_size
        except FileNotFoundError:
            return 0

    def read(self) -> list[T]:
        return list(itertools.chain.from_iterable(self.blocks()))

    def blocks(self, until: int | None = None) -> Iterator[list[T]]:
        """Like `read`, one block of the file at a time, and not past byte `until`."""
        for block in whole_lines(self._path, self.offset, until):
            self.offset += len(block)
            values = []
            for line in block.splitlines():
                try:
                    value = self._parse(line)
                except ValueError:
                    value = None
                if value is None:
                    self.unreadable += 1
                else:
                    values.append(value)
            yield values


def whole_lines(path: Path, offset: int = 0, until: int | None = None) -> Iterator[bytes]:
    """Yield the complete lines between two byte offsets, in blocks."""
    if not path.exists():
        return
    with open(path, "rb") as f:
        f.seek(offset)
        rest = b""
        while data := f.read(
            BLOCK_BYTES if until is None else max(0, min(BLOCK_BYTES, until - f.tell()))
        ):
            lines, newline, rest = (rest + data).rpartition(b"\n")
            if newline:
                yield lines + newline


def read_jsonl(path: Path) -> list[dict[str, Any]]:
    """The complete lines of `path`, or none if it does not exist."""
    return JsonlTail(path).read()
