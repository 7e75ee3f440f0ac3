"""Checks a scan's images on all cores.

The scan needs an image's size at once, and goes on with the one in its header. Threads decode the
image meanwhile. If that fails or gives another size, the scan is repeated with what is then known.
"""

from __future__ import annotations

import contextlib
import os
import warnings
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from torchtitan_rl_ft.base.limits import MAX_PIXELS
from torchtitan_rl_ft.task.data.records import DataError

Size = tuple[int, int]

THREAD_FROM_BYTES = 8 << 10
"""A smaller file is decoded at once, which usually costs less than passing it to a thread."""


class _TooManyBad(Exception):
    """The scan would have ended by now, had it known."""


class ImageChecks:
    """`most_bad` is the number of bad rows after which a scan gives up."""

    def __init__(self, most_bad: float) -> None:
        self._most_bad, self._cores = most_bad, len(os.sched_getaffinity(0))
        self._found: dict[str, Size | str] = {}  # by digest: the size, or why it is unusable
        self._running: deque[tuple[str, Size, Future[Size | str]]] = deque()
        self._pixels = self._wrong_sizes = self._bad = 0
        self._stack = contextlib.ExitStack()
        self._threads: ThreadPoolExecutor | None = None

    def settled[T](self, scan: Callable[[], T]) -> T:
        """The result or the DataError of the first `scan` to which `size` has told the truth."""
        with self._stack:
            while True:
                self._wrong_sizes = self._bad = 0
                try:
                    result = scan()
                    if self._all_were_right():
                        return result
                except (DataError, _TooManyBad):
                    if self._all_were_right():
                        raise

    def size(self, digest: str, data: bytes) -> Size:
        """The size at which a viewer shows the image. Raises ValueError if it is unusable."""
        if digest not in self._found:
            threads = self._started()
            if len(data) >= THREAD_FROM_BYTES and (stated := _stated_size(data)):
                self._make_room(stated[0] * stated[1])
                self._running.append((digest, stated, threads.submit(_check, data)))
                self._found[digest] = stated
            else:
                self._found[digest] = _check(data)
        found = self._found[digest]
        if isinstance(found, str):
            raise ValueError(found)
        return found

    def _started(self) -> ThreadPoolExecutor:
        if self._threads is None:
            # Pillow warns of sizes and of damaged metadata. Only one thread may set such filters.
            self._stack.enter_context(warnings.catch_warnings())
            warnings.filterwarnings("ignore", module=r"PIL\.|torchtitan_rl_ft\.models\.images\.")
            self._threads = self._stack.enter_context(ThreadPoolExecutor(self._cores))
        return self._threads

    def _make_room(self, pixels: int) -> None:
        """The threads together need no more memory than the largest allowed image."""
        while self._running and (
            len(self._running) >= 2 * self._cores or self._pixels + pixels > MAX_PIXELS
        ):
            self._finish_oldest()
        if self._bad > self._most_bad:
            raise _TooManyBad
        self._pixels += pixels

    def _finish_oldest(self) -> None:
        digest, stated, check = self._running.popleft()
        found = self._found[digest] = check.result()
        self._pixels -= stated[0] * stated[1]
        if isinstance(found, str):
            self._bad += 1
        elif found != stated:
            self._wrong_sizes += 1

    def _all_were_right(self) -> bool:
        while self._running:
            self._finish_oldest()
        return not (self._bad or self._wrong_sizes)


def _stated_size(data: bytes) -> Size | None:
    from torchtitan_rl_ft.models.images.decoding import stored_form  # text data needs no Pillow

    try:
        return stored_form(data)[1]
    except Exception:  # `_check` tells why
        return None


def _check(data: bytes) -> Size | str:
    from torchtitan_rl_ft.models.images.decoding import BadImage, checked_size

    try:
        return checked_size(data)
    except BadImage as e:
        return str(e)
