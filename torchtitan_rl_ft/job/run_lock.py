"""The lock that keeps a run folder for one job or command at a time.

The operating system holds the lock, so it ends with its process and leaves nothing stale behind.
The file holds the owner's host name. A job that finds it locked can thus tell a job on this host
from one on a head that may be lost, whose lock the file server drops only after a while.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.exit_codes import transient_if
from torchtitan_rl_ft.base.files import NO_LOCKS
from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.host.storage import without_locks
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.supervisor.exits import DRAIN_NOTE

LOCK_FILE = ".supervisor.lock"
LOCK_RETRY_S = 0.2

LOST_LOCK_WAIT_S = 600.0
"""A file server drops the locks of a lost host after a lease, on NFSv4 typically 90 s."""


@contextmanager
def exclusive(folder: RunFolder, *, wait: bool = False) -> Generator[None]:
    """Lock the run folder for one supervisor, and note this host in the lock file.

    With `wait`, a lock of another host gets time to expire. Raises ConfigError if another
    supervisor holds the lock, or if the file system has no locks.
    """
    folder.create()
    fd = os.open(folder.path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        with _lock_errors(folder):
            _lock(fd, folder, wait)
        with suppress(OSError):  # only for a job that finds the folder locked
            os.ftruncate(fd, 0)
            os.write(fd, socket.gethostname().encode())
            os.fsync(fd)
        yield
    finally:
        os.close(fd)


def require_unlocked(folder: RunFolder) -> None:
    """Raise the error with which `exclusive` would fail now, without creating anything."""
    path = folder.path / LOCK_FILE
    # Before the first start, the nearest directory shows whether the file system has locks.
    existing = next(each for each in (path, *path.parents) if os.path.exists(each))
    if existing != path and not os.access(existing, os.R_OK):
        return
    fd = os.open(existing, os.O_RDONLY | os.O_NONBLOCK)
    try:
        with _lock_errors(folder):
            if not files.lock(fd, shared=True) and existing == path:
                raise ConfigError(_held(folder, _other_host(fd)))
    finally:
        os.close(fd)


@contextmanager
def briefly(folder: RunFolder, limit_s: float) -> Generator[None]:
    """Lock the run folder without becoming its supervisor. Raises ConfigError after `limit_s`."""
    with open(folder.path / LOCK_FILE, "a+b") as lock, _lock_errors(folder):
        if not _acquire(lock.fileno(), limit_s):
            raise ConfigError(_held(folder, _other_host(lock.fileno())))
        yield


@contextmanager
def _lock_errors(folder: RunFolder) -> Generator[None]:
    """Turn the error of a file system without locks into a ConfigError with the remedy."""
    try:
        yield
    except OSError as e:
        if e.errno not in NO_LOCKS:
            raise
        raise ConfigError(without_locks(folder.path, e.strerror)) from None


def _lock(fd: int, folder: RunFolder, wait: bool) -> None:
    """Take the lock, or raise a ConfigError that is transient if its holder is about to go."""
    if _acquire(fd, LOCK_RETRY_S):  # `status` and `check` hold the lock for a moment to test it
        return
    host = _other_host(fd)
    if host and wait:
        say(f"waiting up to {LOST_LOCK_WAIT_S:g} s for host {host} to release {folder.path}")
        if _acquire(fd, LOST_LOCK_WAIT_S):
            return
    # Without `wait`, the job would not resume the run that it then finds.
    may_pass = wait and (host or _is_ending(folder))
    raise ConfigError(transient_if(may_pass, _held(folder, host)))


def _is_ending(folder: RunFolder) -> bool:
    """Whether the supervisor on this host has been told to exit, or waits for its last upload."""
    signs = (folder.path / name for name in ("exit.json", DRAIN_NOTE))
    with suppress(OSError):
        locked_s = (folder.path / LOCK_FILE).stat().st_mtime
        recent = (s for s in (*signs, folder.uploading) if s.exists())
        return any(sign.stat().st_mtime >= locked_s for sign in recent)
    return False


def _other_host(fd: int) -> str:
    """The host that holds the lock. Empty if it is this one, or unknown."""
    host = os.pread(fd, 255, 0).decode(errors="replace")
    return "" if host == socket.gethostname() else host


def _held(folder: RunFolder, host: str) -> str:
    """Return the message for a folder that another job holds, on `host` or here."""
    problem = (
        f"another `torchtitan run` is running in {folder.path}: wait for it, or set "
        "job.dump_folder to another folder"
    )
    if host:
        problem += (
            f". It runs on {host}; if that host is lost, wait until its lock expires, or see "
            "docs/reference/schedulers.md#the-lock-of-a-lost-head"
        )
    return problem


def _acquire(fd: int, limit_s: float) -> bool:
    """Try to take the lock for up to `limit_s`, and return whether that worked."""
    end_s = time.monotonic() + limit_s
    while not files.lock(fd):
        if time.monotonic() >= end_s:
            return False
        time.sleep(LOCK_RETRY_S)
    return True
