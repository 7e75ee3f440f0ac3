"""Write a folder so that it appears whole or not at all, even if the writer is killed."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import shutil
from collections.abc import Generator
from pathlib import Path

from torchtitan_rl_ft.host.storage import NO_LOCKS
from torchtitan_rl_ft.run_folder import fsync_dir

_AT_FDCWD, _RENAME_EXCHANGE = -100, 2


@contextlib.contextmanager
def atomic_folder(target: Path) -> Generator[Path]:
    """Yield an empty folder that replaces `target` if the block ends without an exception.

    Writers of one target take turns, and each cleans up after a killed one. A symbolic link is
    followed. Raises OSError.
    """
    target = target.resolve()
    partial, previous, lock = (
        target.with_name(f".{target.name}.{suffix}") for suffix in ("partial", "previous", "lock")
    )

    def clean_up() -> None:
        if previous.exists() and not target.exists():
            previous.rename(target)
        shutil.rmtree(partial, ignore_errors=True)
        if previous.exists():
            previous.rename(partial)  # a half-removed folder must never be restored
            shutil.rmtree(partial, ignore_errors=True)

    target.parent.mkdir(parents=True, exist_ok=True)
    with _locked(lock):
        clean_up()
        partial.mkdir()
        try:
            yield partial
            for path in (*partial.rglob("*"), partial):
                fsync_dir(path)
            if not target.exists():
                partial.rename(target)
            elif not _exchange(partial, target):
                target.rename(previous)
                partial.rename(target)
            fsync_dir(target.parent)
        finally:
            clean_up()


def link_or_copy(source: Path, target: Path) -> None:
    """Hard-link a file, or copy it across file systems. Raises OSError."""
    try:
        os.link(source.resolve(), target)
    except OSError:
        shutil.copy2(source, target)


def _exchange(a: Path, b: Path) -> bool:
    """Swap two folders in one step. False where the file system cannot (NFS)."""
    rename = getattr(ctypes.CDLL(None), "renameat2", None)
    arguments = (_AT_FDCWD, bytes(a), _AT_FDCWD, bytes(b), _RENAME_EXCHANGE)
    return rename is not None and rename(*arguments) == 0


def flock(fd: int, operation: int) -> bool:
    """`fcntl.flock`, except that it returns False on a file system without locks (Lustre)."""
    try:
        fcntl.flock(fd, operation)
    except OSError as e:
        if e.errno not in NO_LOCKS:
            raise
        return False
    return True


@contextlib.contextmanager
def _locked(path: Path) -> Generator[None]:
    while True:
        with open(path, "a") as file:
            flock(file.fileno(), fcntl.LOCK_EX)
            try:
                if not os.path.samestat(os.fstat(file.fileno()), path.stat()):
                    continue
            except FileNotFoundError:  # the previous holder removed it
                continue
            try:
                yield
            finally:
                path.unlink(missing_ok=True)
            return
