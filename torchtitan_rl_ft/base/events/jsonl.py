"""Read JSON Lines files while they are being written."""

from __future__ import annotations

import contextlib
import itertools
import json
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.events import json_text
from torchtitan_rl_ft.base.events.parts import STRIDE, LogPart, parts_of
from torchtitan_rl_ft.base.storage import pause

BLOCK_BYTES = 2**17
"""A block is decoded at once, and its events take about 15 times its size."""

GAP = "gap"
"""The phase of the warning that a reader gets where the details of an event log begin again."""


def parse_object(line: bytes) -> Any:
    value = json_text.parse(line)
    return value if isinstance(value, dict) else None


class JsonlTail[T]:
    """Returns the complete lines appended since the last read. The file need not exist yet.
    It may be an event log with several parts (parts.py)."""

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
        self.offset = offset
        if from_end:
            self.offset = self.size()
        self.unreadable = 0

    def size(self) -> int:
        """The offset of the end of the file, or 0 if it does not exist."""
        with pause.skippable():
            last = pause.patiently(self._path, lambda: parts_of(self._path)[-1])
            return last.base + pause.patiently(self._path, last.size)
        return self.offset

    def __iter__(self) -> Iterator[T]:
        """Like `read`, with one block in memory at a time."""
        return itertools.chain.from_iterable(self.blocks())

    def read(self) -> list[T]:
        return list(self)

    def blocks(self, until: int | None = None) -> Iterator[list[T]]:
        """Like `read`, one block of the file at a time, and not past byte `until`."""
        with pause.skippable():
            for block, end in log_blocks(self._path, self.offset, until):
                self.offset = end
                yield list(self._values(block))

    def last(self, count: int) -> list[T]:
        """The last `count` values of the file. Reads only its end."""
        found: list[T] = []
        for part in reversed(parts_of(self._path)):
            start, window = min(part.size(), part.limit), BLOCK_BYTES
            values: deque[T] = deque(maxlen=count - len(found))
            while start and len(found) + len(values) < count:
                start, window = max(0, start - window), 2 * window
                values.clear()
                for i, block in enumerate(_lines_of(part, start)):
                    torn = start and not i
                    values += self._values(block.partition(b"\n")[2] if torn else block)
            found[:0] = values
        return found

    def _values(self, block: bytes) -> Iterator[T]:
        for line in block.splitlines():
            try:
                value = self._parse(line)
            except ValueError:
                value = None
            if value is None:
                self.unreadable += 1
            else:
                yield value


def log_blocks(
    path: Path, offset: int = 0, until: int | None = None
) -> Iterator[tuple[bytes, int]]:
    """Like `whole_lines`, across the parts of a log. Yields each block and the offset after it."""
    until = JsonlTail(path).size() if until is None else until  # a later cut lies beyond it
    for i, part in enumerate(parts_of(path)):
        start = max(0, offset - part.base)
        for block in _lines_of(part, start, until - part.base):
            if i == 1 < part.number and offset < part.base - STRIDE + part.limit:
                yield _gap_before(block), part.base
            start += len(block)
            yield block, (offset := part.base + start)


def _lines_of(part: LogPart, start: int, until: int | None = None) -> Iterator[bytes]:
    """Only the lines that start before the limit belong to a part."""
    for block in whole_lines(part.path, start, until) if start < part.limit else ():
        if len(block) >= part.limit - start:
            yield block[: block.index(b"\n", part.limit - start - 1) + 1]
            return
        start += len(block)
        yield block


def _gap_before(block: bytes) -> bytes:
    """A warning with the times of the block's first event."""
    for line in block.splitlines():
        with contextlib.suppress(ValueError, TypeError, KeyError):
            event = {key: parse_object(line)[key] for key in ("wall_s", "mono_s", "run")}
            event |= {"role": "supervisor", "name": "supervisor", "attempt": 0, "pid": 0}
            cause = "the details of earlier steps were removed (observability.event_detail_mb)"
            event |= {"kind": "warn", "phase": GAP, "cause": cause}
            return json.dumps(event).encode() + b"\n"
    return b""


def whole_lines(path: Path, offset: int = 0, until: int | None = None) -> Iterator[bytes]:
    """Yield the complete lines between two byte offsets, in blocks."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError), open(path, "rb") as f:
        f.seek(offset)
        rest = b""
        while data := f.read(
            BLOCK_BYTES if until is None else max(0, min(BLOCK_BYTES, until - f.tell()))
        ):
            lines, newline, rest = (rest + data).rpartition(b"\n")
            if newline:
                yield lines + newline
