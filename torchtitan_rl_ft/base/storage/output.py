"""Keeps a process alive when the file that receives its output cannot be written."""

from __future__ import annotations

import contextlib
import io
import os
import signal
import stat
import sys
from collections import deque
from typing import Any

from torchtitan_rl_ft.base.storage.errors import ERRNOS

KEPT_WRITES = 10_000
KEPT_WRITE_BYTES = 4096

_RELAY = """
import os
while data := os.read(0, 65536):
    try:
        os.write(2, data)
    except OSError:
        pass
"""


class _Output(io.FileIO):
    """Keeps the newest writes that have failed, and repeats them before the next one. It has no
    lock, because signal handlers and forks write too."""

    def __init__(self, fd: int) -> None:
        super().__init__(fd, "w", closefd=False)
        self._kept: deque[bytes] = deque(maxlen=KEPT_WRITES)
        os.register_at_fork(after_in_child=self._kept.clear)

    def write(self, data: Any, /) -> int:
        self.flush()
        rest = bytes(data) if self._kept else self._unwritten(bytes(data))
        if rest:
            self._kept.append(rest[-KEPT_WRITE_BYTES:])
        return len(data)

    def flush(self) -> None:
        with contextlib.suppress(IndexError):
            while not (rest := self._unwritten(self._kept.popleft())):
                pass
            self._kept.appendleft(rest)

    def _unwritten(self, data: bytes) -> bytes:
        try:
            while data:
                data = data[os.write(self.fileno(), data) :]
        except OSError as e:
            if e.errno not in ERRNOS:
                raise
        return data


def protect() -> None:
    """Replace `sys.stdout` and `sys.stderr`, if they are files, by streams that raise no storage
    error."""
    for name in ("stdout", "stderr"):
        old = getattr(sys, name)
        if old is not None and old is getattr(sys, f"__{name}__") and _is_file(old.fileno()):
            with contextlib.suppress(OSError):
                old.flush()
            raw = _Output(old.fileno())
            new = io.TextIOWrapper(raw, old.encoding, "backslashreplace", write_through=True)
            vars(new)["mode"] = "w"
            setattr(sys, name, new)


def relay_native_errors() -> None:
    """Pass descriptor 2 through a process that drops what it cannot write, because torchft's
    servers panic if a log line fails. A thread would lose the last words of a crash."""
    if not isinstance(getattr(sys.stdout, "buffer", None), _Output):
        return
    source, sink = os.pipe()
    os.posix_spawn(
        sys.executable,
        [sys.executable, "-I", "-S", "-c", _RELAY],
        {k: v for k, v in os.environ.items() if k.startswith("LD_")},
        file_actions=[(os.POSIX_SPAWN_DUP2, source, 0)],
        setsigmask=signal.valid_signals(),  # it ends with its input
    )
    sys.stderr = sys.stdout  # a role has one log
    os.dup2(sink, 2)
    os.close(source)
    os.close(sink)


def _is_file(fd: int) -> bool:
    try:
        return stat.S_ISREG(os.fstat(fd).st_mode)
    except OSError as e:
        return e.errno in ERRNOS
