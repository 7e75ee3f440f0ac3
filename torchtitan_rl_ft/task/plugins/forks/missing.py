"""Fails a call that has used a thread, a connection or the GPU of the script.

Raising at the place of use is not enough, because the user's code may catch the error and return a
default score. So each use is also counted, and `watching` raises when the call is over.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import NoReturn

REMEDY = (
    "Create it on first use, in a function with @functools.cache, and call that function's "
    "cache_clear() if the script has used it"
)
THREAD = f"another thread of the script, or a queue or an event that one may serve. {REMEDY}"
CUDA = (
    "CUDA, which the script has initialized. Keep the script off the GPU until the job ends; even "
    "torch.cuda.is_available() counts, unless PYTORCH_NVML_BASED_CUDA_CHECK=1"
)


class NotInherited(ConnectionError):
    """It is a `ConnectionError`, so that it never gets the user's error reward."""

    def __init__(self, what: str) -> None:
        super().__init__(f"a fork of the script cannot use {what}")


@dataclass
class Uses:
    """Those of this process. Outside a fork of a script, there are none."""

    count: int = 0
    last: str = ""
    lacks_cuda: bool = False
    written: socket.socket | None = None
    """Receives what is written to the descriptors that this fork has cut."""

    queues: Sequence[Callable[[], int]] = ()
    """Each gives the size of an inherited queue, if the script has other threads."""

    threads: int = 0
    """How many this process had at its first call. A later one may take the place of the
    script's."""

    def add(self, what: str) -> None:
        self.count, self.last = self.count + 1, what

    def has_no_new_thread(self) -> bool:
        return threading.active_count() <= self.threads

    def update(self) -> int:
        """Add any writes since the last update, and return the count."""
        with contextlib.suppress(BlockingIOError, ConnectionError):
            while self.written and self.written.recv(1 << 20):
                self.add(f"a connection or a pipe that the script has opened. {REMEDY}")
        return self.count


uses = Uses()


def refuse(what: str, *_: object, **__: object) -> NoReturn:
    """Stands in for a function that would hang or fail in a fork."""
    uses.add(what)
    raise NotInherited(what)


@contextlib.contextmanager
def watching() -> Generator[None]:
    """Run a call of the user's code in this block. Raises NotInherited."""
    before, sizes = uses.update(), [size() for size in uses.queues]
    uses.threads = uses.threads or threading.active_count()
    try:
        yield
    except NotInherited:
        raise
    except Exception as e:
        if uses.lacks_cuda and "CUDA" in str(e):
            uses.add(CUDA)
        if uses.update() != before:
            raise NotInherited(uses.last) from e
        raise
    has_grown = any(size() > was for size, was in zip(uses.queues, sizes, strict=True))
    if has_grown and uses.has_no_new_thread():
        uses.add(THREAD)
    if uses.update() != before:
        raise NotInherited(uses.last)
