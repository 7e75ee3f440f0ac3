"""Requests to the file system of a mirror. Each runs in a thread that is abandoned if it hangs.

A file system's library cannot be interrupted, and may wait for ever. So the caller only waits for
the thread, in short slices, between which it looks for more urgent work (`Store.unless`). Errors
come in two kinds: a MirrorError may pass, and a MirrorRefused needs the user.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import posixpath
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, wait
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any, BinaryIO

from torchtitan_rl_ft.base.events.log import first_line
from torchtitan_rl_ft.base.files import fsync_dir
from torchtitan_rl_ft.config.derived.mirror import KEY, scheme_of
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job.mirror.progress import Progress
from torchtitan_rl_ft.reports.redaction import Redactor

ANSWER_TIMEOUT_S = 60.0
TRANSFER_TIMEOUT_S = 300.0
PARALLEL = 8
MAX_THREADS = 8 * PARALLEL
"""Includes the abandoned ones."""

PART_BYTES, MAX_PARTS = 8 << 20, 10_000
CHECK_S = 0.1

_INTERRUPTS: ContextVar[tuple[Callable[[], bool], ...]] = ContextVar("interrupts", default=())


class MirrorError(OSError):
    """The store has failed. This has no errno and no cause, so it never pauses the job."""


class MirrorRefused(MirrorError):
    """Trying again does not help until the user has acted."""


class Interrupted(Exception):
    """More urgent work has come."""


def started[T](work: Callable[[], T]) -> Future[T]:
    """Run `work` in a thread. An executor's threads would keep the process from exiting."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as e:  # each library has its own
            future.set_exception(e)

    threading.Thread(target=run, name=KEY, daemon=True).start()
    return future


@dataclass
class _Transfer:
    """A large file on its way. `moved_s` is when its last part went."""

    name: str
    moved_s: float = field(default_factory=time.monotonic)
    future: Future[None] = field(default_factory=Future)


class Store:
    """The files of a mirror, on any file system that fsspec knows.

    Names are relative to the mirror. Every request has a time limit, because a store that hangs
    must not hold up the job. Methods raise MirrorError.
    """

    def __init__(self, url: str) -> None:
        """Makes no request. Raises ConfigError if the store's library is missing."""
        import fsspec

        self.url, self._scheme = url, scheme_of(url) or "file"
        self._threads = threading.Semaphore(MAX_THREADS)
        self._large: _Transfer | None = None
        self.progress = Progress()
        try:
            fsspec.get_filesystem_class(self._scheme)
        except (ImportError, ValueError) as e:
            s3 = "s3fs is not installed: pip install 'torchtitan_rl_ft[s3]'"
            raise ConfigError(f"{KEY} = {url!r}: {s3 if self._is_s3 else e}") from None

    @property
    def _is_s3(self) -> bool:
        return self._scheme in ("s3", "s3a")

    @cached_property
    def _opened(self) -> tuple[Any, str]:
        """The file system and the mirror's path in it. `_result` drops them after an error."""
        import fsspec

        fs, root = fsspec.url_to_fs(self.url, skip_instance_cache=True)
        return fs, root.rstrip("/")

    def _at(self, name: str) -> tuple[Any, str]:
        fs, root = self._opened
        return fs, f"{root}/{name}" if name else root

    @contextlib.contextmanager
    def unless(self, interrupt: Callable[[], bool]) -> Generator[None]:
        """In this block and thread, methods raise Interrupted once `interrupt` holds. `write` and
        `remove` do not, because their effect could come after that of a later request."""
        token = _INTERRUPTS.set((*_INTERRUPTS.get(), interrupt))
        try:
            yield
        finally:
            _INTERRUPTS.reset(token)

    def check(self) -> None:
        """Raise Interrupted if the condition of an enclosing `unless` holds."""
        if any(interrupt() for interrupt in _INTERRUPTS.get()):
            raise Interrupted

    def sizes(self, folder: str = "") -> dict[str, int]:
        """The files directly in `folder`. A mirror counts as empty only if its bucket or its parent
        folder exists, and the store has listed it."""
        limit_s = TRANSFER_TIMEOUT_S if folder else ANSWER_TIMEOUT_S
        return self._call(partial(self._sizes, folder), limit_s)

    def read(self, name: str) -> bytes | None:
        """Return a file's content, or None if it is missing."""
        return self._call(partial(self._read, name, None, None), TRANSFER_TIMEOUT_S)

    def read_all(
        self, ranges: Iterable[tuple[str, int | None, int | None]]
    ) -> Iterator[bytes | None]:
        """Like `read`, for each (name, start, end) in order."""
        return self._each(partial(self._read, *each) for each in ranges)

    def write(self, name: str, data: bytes) -> None:
        """Write a file. The empty context keeps `unless` from interrupting that."""
        Context().run(self.write_all, [(name, data)])

    def write_all(self, files: Iterable[tuple[str, bytes]]) -> None:
        """Write files, `PARALLEL` at a time. `files` is read only that far ahead."""
        list(self._each(partial(self._write, *file) for file in files))

    def write_large(self, name: str, file: BinaryIO) -> None:
        """Write a file of any size. The time limit is for each part, not for the whole.

        After an interruption the transfer goes on, and a call with this name waits for it.
        """
        transfer = self._large
        if transfer is None or transfer.name != name or transfer.future.done():
            transfer = self._large = _Transfer(name)
            own = os.fdopen(os.dup(file.fileno()), "rb")
            transfer.future = self._start(partial(self._put, transfer, own))
        try:
            self._result(transfer.future, TRANSFER_TIMEOUT_S, transfer)
        except MirrorError:
            self.abort_large()
            raise

    def abort_large(self) -> None:
        """Make the large transfer, if any, stop after its current part."""
        self._large = None

    def remove(self, names: Iterable[str]) -> None:
        """Remove files. One that is missing is no error."""
        names = list(names)
        if self._large and self._large.name in names:
            self.abort_large()
        Context().run(list, self._each(partial(self._remove, name) for name in names))

    # In a request's thread --------------------------------------------------------------

    def _sizes(self, folder: str) -> dict[str, int]:
        fs, path = self._at(folder)
        fs.invalidate_cache()
        try:
            found = [entry for entry in fs.ls(path, detail=True) if entry["type"] == "file"]
        except FileNotFoundError as e:
            above = posixpath.dirname(path) if path.startswith("/") else path.partition("/")[0]
            # s3fs gives a cause only for an error of the server. Keys may not reach the bucket.
            lacks_parent = e.__cause__ if self._is_s3 else not (folder or fs.isdir(above))
            if lacks_parent:
                raise NotADirectoryError(f"{above} does not exist: create or mount it") from None
            return {}
        if any(entry["name"] == path for entry in found):
            raise NotADirectoryError(f"{path} is a file")
        return {posixpath.basename(entry["name"]): entry["size"] for entry in found}

    def _read(self, name: str, start: int | None, end: int | None) -> bytes | None:
        fs, path = self._at(name)
        with contextlib.suppress(FileNotFoundError):
            return fs.cat_file(path, start=start, end=end)
        return None

    def _write(self, name: str, data: bytes) -> None:
        fs, path = self._opened[0], self._prepared(name)
        if self._scheme != "file":
            return fs.pipe_file(path, data)
        _replace(Path(path), f"{os.urandom(4).hex()}.partial", [data])

    def _put(self, transfer: _Transfer, file: BinaryIO) -> None:
        """Send a large file, and note each part that has gone."""
        from fsspec.callbacks import Callback

        numbers = itertools.count()

        def moved(*_: object) -> None:
            if transfer is not self._large:
                raise Interrupted
            transfer.moved_s = time.monotonic()
            self.progress.note("put", transfer.name, next(numbers))

        def parts() -> Iterator[bytes]:
            for start in range(0, size, PART_BYTES):
                yield os.pread(file.fileno(), PART_BYTES, start)
                moved()

        with file:
            fs, path = self._opened[0], self._prepared(transfer.name)
            size = os.fstat(file.fileno()).st_size
            if self._scheme == "file":
                return _replace(Path(path), "partial", parts())
            # s3fs's own parts would take 500 MiB, and all of its connections.
            s3 = {"chunksize": max(PART_BYTES, size // MAX_PARTS + 1), "max_concurrency": PARALLEL}
            source = f"/proc/self/fd/{file.fileno()}"  # the job may have replaced the file
            callback = Callback(hooks={"moved": moved})
            fs.put_file(source, path, callback=callback, **(s3 if self._is_s3 else {}))

    def _prepared(self, name: str) -> str:
        """Return a file's path, after creating its folder where the store has folders."""
        fs, path = self._at(name)
        if path.startswith("/"):  # an object store has no folders, and would create the bucket
            fs.makedirs(posixpath.dirname(path), exist_ok=True)
        return path

    def _remove(self, name: str) -> None:
        fs, path = self._at(name)
        with contextlib.suppress(FileNotFoundError):
            fs.rm_file(path)
        if self._scheme == "file" and "/" in name:
            Path(f"{path}.partial").unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # it is not empty
                os.rmdir(os.path.dirname(path))

    # Time limits ------------------------------------------------------------------------

    def _call[T](self, request: Callable[[], T], limit_s: float) -> T:
        return self._result(self._start(request), limit_s)

    def _each[T](self, requests: Iterable[Callable[[], T]]) -> Iterator[T]:
        """Run requests, `PARALLEL` at a time, and yield their results in order."""
        running: deque[Future[T]] = deque()
        for request in requests:
            running.append(self._start(request))
            if len(running) == PARALLEL:
                yield self._result(running.popleft(), TRANSFER_TIMEOUT_S)
        while running:
            yield self._result(running.popleft(), TRANSFER_TIMEOUT_S)

    def _start[T](self, request: Callable[[], T]) -> Future[T]:
        """Start a request in a thread, unless too many earlier ones still hang."""
        if not self._threads.acquire(blocking=False):
            raise MirrorError(f"the mirror {self.url} has not answered {MAX_THREADS} requests")
        future = started(request)
        future.add_done_callback(lambda _: self._threads.release())
        return future

    def _result[T](self, future: Future[T], limit_s: float, transfer: _Transfer | None = None) -> T:
        """Wait for a request, and turn its failure into a MirrorError without secrets.

        For a `transfer`, `limit_s` counts from its last progress.
        """
        began_s = time.monotonic()
        while True:
            done = wait([future], CHECK_S).done
            if done:
                break
            self.check()
            if time.monotonic() - (transfer.moved_s if transfer else began_s) > limit_s:
                break
        if done and future.exception() is None:
            return future.result()
        vars(self).pop("_opened", None)  # a client reads the credentials only once
        if not done:
            raise MirrorError(f"the mirror {self.url} has not answered for {limit_s:g} s")
        error = future.exception()
        why = first_line(Redactor()(" ".join(str(error).split())))[:300] or type(error).__name__
        if isinstance(error, PermissionError):
            why = f"access is denied ({why}): check the credentials"
            if self._is_s3 and "signature" in why.lower():
                why += ", or set AWS_REQUEST_CHECKSUM_CALCULATION=when_required if this is not AWS"
        lasts = isinstance(error, PermissionError | NotADirectoryError | ValueError)
        raise (MirrorRefused if lasts else MirrorError)(f"cannot use the mirror {self.url}: {why}")


def _replace(path: Path, suffix: str, parts: Iterable[bytes]) -> None:
    """Write a local file durably, so that readers see all of it or nothing."""
    temp = Path(f"{path}.{suffix}")
    try:
        with open(temp, "wb") as file:
            for part in parts:
                file.write(part)
                file.flush()
                os.fsync(file)
        temp.replace(path)
    finally:
        temp.unlink(missing_ok=True)
    fsync_dir(path.parent)
