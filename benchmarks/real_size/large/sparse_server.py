"""A real weight server whose files stay sparse: `python -m MODULE SPEED SETTINGS`.

Allocating, registering, sending and hashing touch no bytes. They take the time that rates.py
implies, divided by SPEED. Allocation fails beyond the node's shared memory.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import sys
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace

from benchmarks.real_size.large import rates

from torchtitan_rl_ft.weights.image import WEIGHTS_FILE, Range, total
from torchtitan_rl_ft.weights.manifest import Chunk
from torchtitan_rl_ft.weights.server import __main__ as server
from torchtitan_rl_ft.weights.server import agent, memory
from torchtitan_rl_ft.weights.server.sender import LANES

TICK_S = 0.05
"""Shorter waits are added up, so that they cost no CPU time."""

REGISTERED, HASHED = "registered", "hashed"
"""Lines of the log count these bytes."""


class _Debt(threading.local):
    speed, seconds, hashed = 1.0, 0.0, 0

    def spend(self, nbytes: int, rate: float) -> bool:
        """Returns whether the thread has slept."""
        self.seconds += nbytes / rate / self.speed
        if self.seconds < TICK_S:
            return False
        time.sleep(self.seconds)
        self.seconds = 0.0
        return True


_thread = _Debt()
spend = _thread.spend


def _log(word: str, nbytes: int) -> None:
    os.write(1, f"{word} {nbytes}\n".encode())


class Agent:
    """Only the notes of writes travel. As with a cut link, writes to a dead peer never end."""

    def __init__(self, *_: object) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(f"\0{secrets.token_hex(8)}")
        self._socket.settimeout(TICK_S)
        self._notes: list[bytes] = []
        self._stuck = False

    def register(self, address: int, ranges: Iterable[Range]) -> None:
        _log(REGISTERED, nbytes := total(ranges))
        spend(nbytes, rates.REGISTER)

    def metadata(self) -> bytes:
        return self._socket.getsockname()

    def add_peer(self, metadata: bytes) -> bytes:
        self._notes = []
        return metadata

    def write(self, local: int, remote: int, nbytes: int, peer: bytes, note: bytes) -> None:
        self._notes.append(note)
        if spend(nbytes, rates.PORT * rates.PORTS / LANES):
            try:
                self._socket.sendto(b" ".join(self._notes[:4096]), peer)
            except OSError as e:
                self._stuck = isinstance(e, ConnectionError)
            self._notes = []

    def is_done(self, handle: None) -> bool:
        if self._stuck:
            time.sleep(TICK_S)
        return not self._stuck

    def notes(self) -> list[bytes]:
        with contextlib.suppress(TimeoutError):
            return self._socket.recv(1 << 17).split()
        return []

    def release(self, handle: object) -> None:
        pass

    deregister = remove_peer = release

    def close(self) -> None:
        self._socket.close()


def allocated(fd: int) -> int:
    """The last eight bytes of a file count those that would be allocated."""
    return int.from_bytes(os.pread(fd, 8, max(0, os.fstat(fd).st_size - 8)))


def set_allocated(fd: int, nbytes: int) -> None:
    size = os.fstat(fd).st_size
    os.pwrite(fd, min(size, nbytes).to_bytes(8), size - 8)


def used_bytes(folder: Path) -> int:
    """Of the buffers in a server's folder."""
    used = 0
    with contextlib.suppress(FileNotFoundError):
        for path in folder.glob(f"*/{WEIGHTS_FILE}"):
            with path.open("rb") as file:
                used += allocated(file.fileno())
    return used


def _fallocate(fd: int, start: int, nbytes: int) -> None:
    spend(nbytes, rates.ALLOCATE)
    set_allocated(fd, allocated(fd) + nbytes)


def _stat(file: memory.MappedFile) -> SimpleNamespace:
    real, blocks = os.fstat(fd := file.file.fileno()), -(-allocated(fd) // 512)
    return SimpleNamespace(st_size=real.st_size, st_nlink=real.st_nlink, st_blocks=blocks)


def _matches(chunk: Chunk, data: memoryview) -> bool:
    spend(nbytes := chunk.end - chunk.start, rates.HASH)
    _thread.hashed += nbytes
    if _thread.hashed > 1 << 30:
        _log(HASHED, _thread.hashed)
        _thread.hashed = 0
    return True


def command(speed: float, settings: str) -> list[str]:
    return [sys.executable, "-m", __name__, str(speed), settings]


if __name__ == "__main__":
    _Debt.speed = float(sys.argv.pop(1))
    agent.load, agent.make = lambda *_: None, Agent
    Chunk.matches, memory.MappedFile.stat, os.posix_fallocate = _matches, _stat, _fallocate
    memory.free_bytes = lambda folder: rates.SHARED_MEMORY_BYTES - used_bytes(folder)
    os._exit(server.main())
