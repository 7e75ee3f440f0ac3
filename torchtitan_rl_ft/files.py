"""File locks, and files and folders that appear whole or not at all, even if the writer dies."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import shutil
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import IO, Any

from torchtitan_rl_ft.storage.listing import glob
from torchtitan_rl_ft.storage.pause import patiently

NO_LOCKS = (errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOLCK)

_AT_FDCWD, _RENAME_EXCHANGE = -100, 2


def read_if_exists(path: Path) -> bytes | None:
    """Raises OSError for a file that exists and cannot be read."""
    try:
        return patiently(path, path.read_bytes)
    except FileNotFoundError:
        return None


def write_atomic(path: Path, data: bytes) -> None:
    """Replace `path` by `data`: a reader sees the old or the new bytes, also after a crash."""
    patiently(path, lambda: _write_atomic(path, data))


def _write_atomic(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    fd, temp = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(fd, "wb") as f:
            f.write(data)
            f.flush()
            os.fsync(f.fileno())
        os.replace(temp, path)
    except BaseException as e:
        Path(temp).unlink(missing_ok=True)
        if isinstance(e, OSError) and e.filename is None:  # a full disk: name the file
            e.filename = str(path)
        raise
    fsync_dir(path.parent)


def fsync_dir(path: Path) -> None:
    """Make renames inside `path` durable."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


@contextlib.contextmanager
def atomic_folder(target: Path) -> Generator[Path]:
    """Yield an empty folder that replaces `target` if the block ends without an exception.

    Writers of one target take turns, and each cleans up after a killed one. A symbolic link is
    followed. Raises OSError.
    """
    target = target.resolve()
    with _turn_to_replace(target):
        (partial := _beside(target, "partial")).mkdir()
        yield partial
        fsync_tree(partial)
        _swap(partial, target)
        fsync_dir(target.parent)


def replace_folder(source: Path, target: Path) -> None:
    """Like `atomic_folder`, for a folder that is written and durable already. Afterwards `source`
    may hold the former `target`. Raises OSError."""
    target, new = target.resolve(), patiently(source, source.stat)

    def replace() -> None:
        with _turn_to_replace(target):
            if not (target.exists() and os.path.samestat(target.stat(), new)):  # not a repetition
                _swap(source, target)
            fsync_dir(target.parent)

    patiently(target, replace)


def fsync_tree(folder: Path) -> None:
    for path in (*glob(folder, "**/*"), folder):
        fsync_dir(path)


@contextlib.contextmanager
def _turn_to_replace(target: Path) -> Generator[None]:
    partial, previous = _beside(target, "partial"), _beside(target, "previous")

    def clean_up() -> None:
        if previous.exists() and not target.exists():
            previous.rename(target)
        shutil.rmtree(partial, ignore_errors=True)
        if previous.exists():
            previous.rename(partial)  # a half-removed folder must never be restored
            shutil.rmtree(partial, ignore_errors=True)

    target.parent.mkdir(parents=True, exist_ok=True)
    with _locked(_beside(target, "lock")):
        clean_up()
        try:
            yield
        finally:
            clean_up()


def _swap(new: Path, target: Path) -> None:
    if not target.exists():
        new.rename(target)
    elif not _exchange(new, target):
        target.rename(_beside(target, "previous"))
        new.rename(target)


def _beside(target: Path, suffix: str) -> Path:
    return target.with_name(f".{target.name}.{suffix}")


@contextlib.contextmanager
def replacing_folder(target: Path, *, first_wins: bool = False) -> Generator[Path]:
    """Yield an empty folder that replaces `target` if the block succeeds. Unlike `atomic_folder`
    it takes no lock, so a frozen replica group cannot block the next one. With `first_wins`, a
    `target` that exists by then stays. Raises OSError."""

    def create() -> Path:
        target.parent.mkdir(parents=True, exist_ok=True)
        return Path(tempfile.mkdtemp(dir=target.parent, prefix=f".{target.name}."))

    def replace() -> None:
        temp.chmod(0o755)
        fsync_dir(temp)
        if target.exists() and not first_wins:
            shutil.rmtree(target)
        try:
            temp.rename(target)
        except OSError:
            if not (first_wins and target.exists()):
                raise

    temp = patiently(target, create)
    try:
        yield temp
        patiently(target, replace)
        patiently(target, lambda: fsync_dir(target.parent))
    finally:
        shutil.rmtree(temp, ignore_errors=True)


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


def lock(
    file: int | IO[Any], *, shared: bool = False, wait: bool = False, posix: bool = False
) -> bool:
    """Lock an open file until it is closed. False if another process holds it. A `posix` lock is
    not inherited by a fork. Raises OSError, with one of NO_LOCKS on some mounts (Lustre)."""
    mode = (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB)
    try:
        (fcntl.lockf if posix else fcntl.flock)(file, mode)
    except (BlockingIOError, PermissionError):
        if wait:
            raise
        return False
    return True


def lock_if_supported(
    file: int | IO[Any], *, shared: bool = False, wait: bool = False
) -> bool | None:
    """Like `lock`, but None on a file system without locks."""
    try:
        return lock(file, shared=shared, wait=wait)
    except OSError as e:
        if e.errno not in NO_LOCKS:
            raise
        return None


def unlock(file: int | IO[Any]) -> None:
    """Unlike closing the file, this also works if a forked child shares the descriptor."""
    fcntl.flock(file, fcntl.LOCK_UN)


def is_at(fd: int, path: Path) -> bool:
    """Whether the open file is still the one at `path`."""
    try:
        return os.path.samestat(os.fstat(fd), path.stat())
    except FileNotFoundError:
        return False


@contextlib.contextmanager
def _locked(path: Path) -> Generator[None]:
    while True:
        with open(path, "a") as file:
            lock_if_supported(file, wait=True)
            if not is_at(file.fileno(), path):  # the previous holder removed it
                continue
            try:
                yield
            finally:
                path.unlink(missing_ok=True)
            return
