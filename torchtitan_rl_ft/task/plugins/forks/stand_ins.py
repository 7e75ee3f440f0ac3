"""Mends or refuses, in a fork, each object of the script that would otherwise differ silently.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import functools
import io
import logging.handlers
import multiprocessing.pool
import multiprocessing.queues
import os
import queue
import stat
import subprocess
import sys
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing.process import BaseProcess
from typing import Any

from torchtitan_rl_ft.task.plugins.forks import missing
from torchtitan_rl_ft.task.plugins.sources import is_users

_KINDS = (
    *(io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO),
    *(ThreadPoolExecutor, ProcessPoolExecutor, multiprocessing.pool.Pool),
    *(subprocess.Popen, BaseProcess, multiprocessing.queues.Queue),
    *(threading.Thread, threading.Condition, queue.Queue, queue.SimpleQueue),
    *(logging.handlers.QueueHandler, logging.handlers.QueueListener),
    multiprocessing.queues.SimpleQueue,
    asyncio.SelectorEventLoop,
)
_COMPRESSED = {"gzip": "GzipFile", "bz2": "BZ2File", "lzma": "LZMAFile"}  # a Python may lack some
_APPEND = "Open it for appending, and without compression"


def kinds() -> tuple[type, ...]:
    """The classes whose instances `StandIns` needs."""
    return (*_KINDS, *_compressed())


class StandIns:
    """Create it in the script, with its objects of all `kinds`."""

    def __init__(self, objects: list[Any]) -> None:
        self._objects = objects
        self._threads = {*threading.enumerate()} - {threading.current_thread()}

    def install(self) -> None:
        """Call this in the fork, before its descriptors change."""
        self._refuse_pools()
        self._refuse_children()
        self._refuse_writes()
        self._log_without_threads()
        if self._threads:
            self._refuse_threads()

    def shared_pipes(self) -> list[int]:
        """The writing ends of the queues that are made for forks, such as that of a loguru sink."""
        writers = (each._writer for each in self._of(multiprocessing.queues.SimpleQueue))
        return [writer.fileno() for writer in writers if not writer.closed]

    def _of(self, *classes: type) -> list[Any]:
        return [each for each in self._objects if isinstance(each, classes)]

    def _refuse_pools(self) -> None:
        for pool in self._of(multiprocessing.pool.Pool):
            _refuse(pool, "the script's multiprocessing pool", "_check_running")
        for pool in self._of(ProcessPoolExecutor):
            _refuse(pool, "the script's process pool", "submit")
        for pool in self._of(ThreadPoolExecutor):
            if vars(pool).get("_threads"):
                _refuse(pool, "a thread pool that the script has used", "submit")
        for loop in self._of(asyncio.SelectorEventLoop):
            if loop.is_running():
                _refuse(loop, "the script's running event loop", "call_soon_threadsafe")

    def _refuse_children(self) -> None:
        """A fork is not their parent, so they would seem to have ended."""
        for child in self._of(subprocess.Popen):
            if vars(child).get("returncode") is None:
                _refuse(child, "a child process of the script", "poll", "wait", "communicate")
        for child in self._of(BaseProcess):
            if vars(child).get("_popen"):
                _refuse(child, "a child process of the script", "is_alive", "join")
        for each in self._of(multiprocessing.queues.Queue):
            _refuse(each, "the script's multiprocessing queue", "put", "get", "empty")
        for each in self._of(multiprocessing.queues.SimpleQueue):
            _refuse(each, "the script's multiprocessing queue", "get", "empty")

    def _refuse_writes(self) -> None:
        """Forks would overwrite each other's text, or break the stream's checksum."""
        for file in self._of(io.IOBase):
            with contextlib.suppress(OSError, ValueError, AttributeError):  # closed, or no file
                if "write" in vars(file) or not file.writable():  # the first holds for stdout
                    continue
                status, mode = os.fstat(file.fileno()), fcntl.fcntl(file, fcntl.F_GETFL)
                if isinstance(getattr(file, "buffer", file), _compressed()):
                    what = "a compressed file that the script is writing"
                    vars(file)["flush"] = lambda *_: None
                elif mode & (os.O_ACCMODE | os.O_APPEND) == os.O_RDWR:
                    what = "a file that the script has opened for update"
                else:
                    continue
                if stat.S_ISREG(status.st_mode):
                    _refuse(file, what, "write", "truncate", remedy=_APPEND)

    def _log_without_threads(self) -> None:
        listeners = [each for each in self._of(logging.handlers.QueueListener) if each._thread]
        for handler in self._of(logging.handlers.QueueHandler):
            for listener in (each for each in listeners if each.queue is handler.queue):
                vars(handler)["enqueue"] = listener.handle

    def _refuse_threads(self) -> None:
        for thread in self._threads:
            for name in ("is_alive", "join"):
                vars(thread)[name] = functools.partial(_unless_users, getattr(thread, name))
        for condition in self._of(threading.Condition):
            vars(condition)["wait"] = functools.partial(_wait, condition.wait)
        queues = self._of(queue.Queue, queue.SimpleQueue)
        missing.uses.queues = [getattr(each, "_qsize", each.qsize) for each in queues]


def _compressed() -> tuple[type, ...]:
    return tuple(
        getattr(sys.modules[m], name) for m, name in _COMPRESSED.items() if m in sys.modules
    )


def _refuse(owner: Any, what: str, *methods: str, remedy: str = missing.REMEDY) -> None:
    for name in methods:
        vars(owner)[name] = functools.partial(missing.refuse, f"{what}. {remedy}")


def _unless_users(method: Any, *args: Any, **kwargs: Any) -> Any:
    """Libraries ask whether their thread lives in order to start another."""
    if is_users(sys._getframe(1).f_code.co_filename):
        missing.refuse(missing.THREAD)
    return method(*args, **kwargs)


def _wait(wait: Any, timeout: float | None = None) -> bool:
    """Queues, events and futures wait on a condition. The script's thread might have ended that
    wait."""
    was_notified = wait(timeout)
    if timeout and not was_notified and missing.uses.has_no_new_thread():
        missing.refuse(missing.THREAD)
    return was_notified
