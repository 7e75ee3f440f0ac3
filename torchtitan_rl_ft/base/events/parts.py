"""The files of a long event log, which forgets the details of old steps.

    events.jsonl            all events up to a cut, and after it only the lasting ones
    events.recent/N.jsonl   all events after the cut, in parts. The oldest parts are removed.
    events.recent/N.start   the size of events.jsonl when part N began. `1.start` is the cut.

Readers see one log: events.jsonl up to the start of the oldest part, and then the parts.

Writers take no file lock, because any of them may be stopped. A line belongs to a part if it starts
before the part's limit. A writer whose line started later writes it again in the next part.
"""

from __future__ import annotations

import contextlib
import errno
import os
import sys
import threading
import time
from pathlib import Path
from typing import NamedTuple

from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.base.storage.board import Board
from torchtitan_rl_ft.base.storage.errors import unless_storage_fails

PART_BYTES = 2**23
"""Part of the format: readers and writers must agree on it."""

STRIDE = 2**44
"""Byte B of part N has the offset N * STRIDE + B in the log. events.jsonl is part 0."""

MAX_WAITING_BYTES = 2**22
"""A role with this much on the board blocks until the storage works again."""

_PART, _FIRST = "part", "first"  # a line goes to the newest part, and if it lasts, to part 0 too


class LogPart(NamedTuple):
    number: int
    path: Path
    limit: int

    @property
    def base(self) -> int:
        return self.number * STRIDE

    def size(self) -> int:
        try:
            return self.path.stat().st_size
        except FileNotFoundError:
            return 0


def part_path(log: Path, number: int, suffix: str = "jsonl") -> Path:
    return log.with_suffix(".recent") / f"{number}.{suffix}" if number else log


def parts_of(log: Path) -> list[LogPart]:
    """Oldest first. A file that was never cut is its own only part."""
    try:
        names = [name.partition(".") for name in os.listdir(log.with_suffix(".recent"))]
    except (FileNotFoundError, NotADirectoryError):
        return [LogPart(0, log, sys.maxsize)]
    numbers = sorted(int(n) for n, _, suffix in names if n.isdigit() and suffix == "jsonl")
    later = [LogPart(n, part_path(log, n), PART_BYTES) for n in numbers]
    for i, number in enumerate(numbers or [1]):
        try:
            return [LogPart(0, log, int(part_path(log, number, "start").read_bytes())), *later[i:]]
        except (FileNotFoundError, ValueError):  # it has just been removed, or is damaged
            continue
    return [LogPart(0, log, sys.maxsize)]


def limit_details(log: Path, keep_bytes: int, read_until: int) -> None:
    """Keep all events of about the first and the last `keep_bytes`, and all after the offset
    `read_until`. Raises OSError."""
    first, *later = parts_of(log)
    if first.limit == sys.maxsize and first.size() >= keep_bytes // 2:
        _start(log, 1, ahead=keep_bytes // 2)  # so that nobody passes the cut before it is known
    for part in later[: -1 - max(1, keep_bytes // PART_BYTES)]:
        if part.number < read_until // STRIDE:
            part.path.unlink()
            part_path(log, part.number, "start").unlink(missing_ok=True)


def _start(log: Path, number: int, ahead: int = 0) -> None:
    path = part_path(log, number, "start")
    if not path.exists():
        write_atomic(path, b"%d" % (log.stat().st_size + ahead))


class Appender:
    """Appends lines for the threads of one process. While the storage fails, they wait on the
    job's board, where they outlive the process. Otherwise raises an OSError that names the file."""

    def __init__(self, log: Path) -> None:
        self.log, self._lock = log, threading.RLock()
        self._files = pause.patiently(log, lambda: _Files(log))
        self._newest_waiting: Path | None = None
        self._waiting_bytes = 0

    def append(self, line: bytes, lasting: bool) -> None:
        with self._lock:
            todo = [_PART, _FIRST] if lasting else [_PART]
            board = pause.board_for(self.log.parent)
            if board is None:
                return self._files.append(line, todo)
            if self._waiting_bytes >= MAX_WAITING_BYTES:
                pause.wait()
            if self._newest_waiting is None or not self._newest_waiting.exists():
                self._newest_waiting, self._waiting_bytes = None, 0
                if not pause.cause():  # or it would pass the lines of other processes
                    with unless_storage_fails():
                        return self._files.append(line, todo)
            name = f"event.{time.monotonic_ns():020}.{os.getpid()}.{'+'.join(todo)}"
            self._newest_waiting = board.put(name, line)
            self._waiting_bytes += max(len(line), 4096)

    def close(self) -> None:
        with self._lock:
            self._files.close()


def write_waiting(board: Board, log: Path) -> None:
    """Move the lines that wait on the board to the log. Raises OSError."""
    waiting = board.events()
    if not waiting:
        return
    with contextlib.closing(_Files(log)) as files:
        for path in waiting:
            todo = path.suffix[1:].split("+")
            try:
                files.append(path.read_bytes(), todo)
            except OSError:
                path.rename(path.with_suffix(f".{'+'.join(todo)}"))
                raise
            path.unlink()


class _Files:
    """The open files of one writer."""

    def __init__(self, log: Path) -> None:
        log.parent.mkdir(parents=True, exist_ok=True)
        self.log, self._number = log, parts_of(log)[-1].number
        self._fds = {n: _open(part_path(log, n)) for n in {0, self._number}}

    def append(self, line: bytes, todo: list[str]) -> None:
        """After an error, `todo` has the writes that remain."""
        also_first = _FIRST in todo and self._number > 0
        if _PART in todo:
            while self._write(self._number, line) >= self._limit():
                self._advance()
            todo.remove(_PART)
        if also_first:
            self._write(0, line)

    def close(self) -> None:
        while self._fds:
            with unless_storage_fails():
                os.close(self._fds.popitem()[1])

    def _limit(self) -> int:
        with unless_storage_fails():
            return PART_BYTES if self._number else parts_of(self.log)[0].limit
        return sys.maxsize  # the line is written, and a cut is rare

    def _advance(self) -> None:
        number = max(self._number + 1, parts_of(self.log)[-1].number)
        _start(self.log, number)
        self._fds[number] = _open(part_path(self.log, number))
        full, self._number = self._number, number
        if full:
            os.close(self._fds.pop(full))

    def _write(self, number: int, line: bytes) -> int:
        """Returns the byte at which the line starts."""
        path = part_path(self.log, number)
        try:
            if number not in self._fds:
                self._fds[number] = _open(path)
            written = os.write(self._fds[number], line)
            start = os.lseek(self._fds[number], 0, os.SEEK_CUR) - written
            if written < len(line):  # the disk has just become full
                with open(path, "r+b") as file:  # blanks before the next line are valid JSON
                    os.pwrite(file.fileno(), b" " * written, start)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return start
        except OSError as e:
            self.close()  # a stale handle stays stale
            raise OSError(e.errno, e.strerror, str(path)) from None


def _open(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644)
