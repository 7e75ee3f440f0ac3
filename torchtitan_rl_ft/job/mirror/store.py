"""Requests to the file system of a mirror. Each runs in a thread that is abandoned if it hangs."""

from __future__ import annotations

import contextlib
import os
import posixpath
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from functools import cached_property, partial
from pathlib import Path
from typing import Any, TypeVar

from torchtitan_rl_ft.config.derived.mirror import KEY, scheme_of
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.events.log import first_line
from torchtitan_rl_ft.files import fsync_dir
from torchtitan_rl_ft.reports.redaction import Redactor

T = TypeVar("T")

ANSWER_TIMEOUT_S = 60.0
TRANSFER_TIMEOUT_S = 300.0
PARALLEL = 8
MAX_THREADS = 8 * PARALLEL
"""Includes the abandoned ones."""


class MirrorError(OSError):
    """The store has failed. This has no errno and no cause, so it never pauses the job."""


class MirrorRefused(MirrorError):
    """Trying again does not help until the user has acted."""


class Store:
    """Names are relative to the mirror. Methods raise MirrorError."""

    def __init__(self, url: str) -> None:
        """Makes no request. Raises ConfigError if the store's library is missing."""
        import fsspec

        self.url, self._scheme = url, scheme_of(url) or "file"
        self._threads = threading.Semaphore(MAX_THREADS)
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
        import fsspec

        fs, root = fsspec.url_to_fs(self.url, skip_instance_cache=True)
        return fs, root.rstrip("/")

    def _at(self, name: str) -> tuple[Any, str]:
        fs, root = self._opened
        return fs, f"{root}/{name}" if name else root

    def sizes(self, folder: str = "") -> dict[str, int]:
        """The files directly in `folder`. A mirror counts as empty only if its bucket or its parent
        folder exists, and the store has listed it."""
        limit_s = TRANSFER_TIMEOUT_S if folder else ANSWER_TIMEOUT_S
        return self._call(partial(self._sizes, folder), limit_s)

    def read(self, name: str) -> bytes | None:
        """None if the file is missing."""
        return self._call(partial(self._read, name, None, None), TRANSFER_TIMEOUT_S)

    def read_all(
        self, ranges: Iterable[tuple[str, int | None, int | None]]
    ) -> Iterator[bytes | None]:
        """Like `read`, for each (name, start, end) in order."""
        return self._each(partial(self._read, *each) for each in ranges)

    def write(self, name: str, data: bytes) -> None:
        self.write_all([(name, data)])

    def write_all(self, files: Iterable[tuple[str, bytes]]) -> None:
        list(self._each(partial(self._write, *file) for file in files))

    def write_large(self, name: str, pieces: Iterable[bytes]) -> None:
        """After a failure, the file may exist with fewer bytes."""
        limit_s = TRANSFER_TIMEOUT_S
        file = self._call(lambda: self._opened[0].open(self._prepared(name), "wb"), limit_s)
        try:
            for piece in pieces:
                self._call(partial(file.write, piece), limit_s)
        finally:
            self._call(file.close, limit_s)
        self._call(partial(self._sync, name), limit_s)

    def remove(self, names: Iterable[str]) -> None:
        list(self._each(partial(self._remove, name) for name in names))

    # In a request's thread --------------------------------------------------------------

    def _sizes(self, folder: str) -> dict[str, int]:
        fs, path = self._at(folder)
        fs.invalidate_cache()
        try:
            found = [entry for entry in fs.ls(path, detail=True) if entry["type"] == "file"]
        except FileNotFoundError as e:
            above = posixpath.dirname(path) if path.startswith("/") else path.partition("/")[0]
            # s3fs gives a cause only for an error of the server. Keys may not reach the bucket.
            if e.__cause__ if self._is_s3 else not (folder or fs.isdir(above)):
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
        temp = Path(f"{path}.{os.urandom(4).hex()}.partial")
        try:
            temp.write_bytes(data)
            fsync_dir(temp)
            temp.replace(path)
        finally:
            temp.unlink(missing_ok=True)
        self._sync(name)

    def _prepared(self, name: str) -> str:
        fs, path = self._at(name)
        if path.startswith("/"):  # an object store has no folders, and would create the bucket
            fs.makedirs(posixpath.dirname(path), exist_ok=True)
        return path

    def _sync(self, name: str) -> None:
        if self._scheme == "file":
            fsync_dir(path := Path(self._at(name)[1]))
            fsync_dir(path.parent)

    def _remove(self, name: str) -> None:
        fs, path = self._at(name)
        with contextlib.suppress(FileNotFoundError):
            fs.rm_file(path)
        if self._scheme == "file" and "/" in name:
            with contextlib.suppress(OSError):  # it is not empty
                os.rmdir(os.path.dirname(path))

    # Time limits ------------------------------------------------------------------------

    def _call(self, request: Callable[[], T], limit_s: float) -> T:
        return self._result(self._start(request), limit_s)

    def _each(self, requests: Iterable[Callable[[], T]]) -> Iterator[T]:
        running: deque[Future[T]] = deque()
        for request in requests:
            running.append(self._start(request))
            if len(running) == PARALLEL:
                yield self._result(running.popleft(), TRANSFER_TIMEOUT_S)
        while running:
            yield self._result(running.popleft(), TRANSFER_TIMEOUT_S)

    def _start(self, request: Callable[[], T]) -> Future[T]:
        """An executor's threads would keep the process from exiting."""
        future: Future[T] = Future()

        def work() -> None:
            try:
                future.set_result(request())
            except Exception as e:  # each library has its own
                future.set_exception(e)
            finally:
                self._threads.release()

        if not self._threads.acquire(blocking=False):
            raise MirrorError(f"the mirror {self.url} has not answered {MAX_THREADS} requests")
        threading.Thread(target=work, name=KEY, daemon=True).start()
        return future

    def _result(self, future: Future[T], limit_s: float) -> T:
        if not wait([future], limit_s).done:
            raise MirrorError(f"the mirror {self.url} has not answered for {limit_s:g} s")
        if (error := future.exception()) is None:
            return future.result()
        why = first_line(Redactor()(" ".join(str(error).split())))[:300] or type(error).__name__
        if isinstance(error, PermissionError):
            why = f"access is denied ({why}): check the credentials"
        lasts = isinstance(error, PermissionError | NotADirectoryError | ValueError)
        raise (MirrorRefused if lasts else MirrorError)(f"cannot use the mirror {self.url}: {why}")
