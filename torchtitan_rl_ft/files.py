"""File locks, and files and folders that appear whole or not at all, even if the writer dies.

Some volumes have no links, modes or settable times. The links and copies here also work on those.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import shutil
import tempfile
from collections.abc import Container, Generator
from pathlib import Path
from typing import IO, Any

from torchtitan_rl_ft.storage.listing import glob
from torchtitan_rl_ft.storage.pause import patiently

NO_LOCKS = (errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOLCK)

_NOT_OFFERED = ("EACCES", "EINVAL", "EMLINK", "ENOSYS", "ENOTSUP", "EOPNOTSUPP", "EPERM", "EXDEV")
"""How file systems refuse a link, a mode or a time."""

_AT_FDCWD, _RENAME_EXCHANGE = -100, 2


@contextlib.contextmanager
def if_offered() -> Generator[None]:
    """Leave the block if the file system refuses its link, mode or time."""
    try:
        yield
    except OSError as e:
        if errno.errorcode.get(e.errno or 0) not in _NOT_OFFERED:
            raise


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


def write_once(path: Path, data: bytes) -> bool:
    """Create `path` with all of `data`, for this user alone. False if it exists. Raises OSError."""
    fd, temp = tempfile.mkstemp(dir=path.parent, prefix=".")
    try:
        with os.fdopen(fd, "wb") as f:
            f.write(data)
        with if_offered():
            os.link(temp, path)  # unlike a rename, this replaces nothing
            return True
        with _locked(_beside(path, "lock")):
            if path.exists():
                return False
            os.rename(temp, path)
            return True
    except FileExistsError:
        return False
    finally:
        Path(temp).unlink(missing_ok=True)


def write_note(path: Path, text: str) -> None:
    """Create a symbolic link to `text`, or else a file that holds it. Raises OSError."""
    with if_offered():
        return os.symlink(text, path)
    if not write_once(path, f"{text}\n".encode()):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))


def read_note(path: Path) -> str:
    """The text of `write_note`. Raises OSError."""
    with if_offered():
        return os.readlink(path)
    return path.read_text().removesuffix("\n")


def fsync_dir(path: Path) -> None:
    """Make renames inside `path` durable."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    except OSError as e:
        if e.errno not in (errno.EINVAL, errno.EOPNOTSUPP):  # it has no such call for folders
            raise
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
        partial = _beside(target, "partial")
        partial.mkdir()
        yield partial
        fsync_tree(partial)
        _swap(partial, target)
        fsync_dir(target.parent)


def replace_folder(source: Path, target: Path) -> None:
    """Like `atomic_folder`, for a folder that is written and durable already. Afterwards `source`
    may hold the former `target`. Raises OSError."""
    target = target.resolve()
    new = patiently(source, source.stat)

    def replace() -> None:
        with _turn_to_replace(target):
            already_swapped = target.exists() and os.path.samestat(target.stat(), new)
            if not already_swapped:
                _swap(source, target)
            fsync_dir(target.parent)

    patiently(target, replace)


def hidden_by_a_kill(target: Path) -> Path | None:
    """The folder that `finish_replacing` would put back, for readers that may change nothing."""
    target = target.resolve()
    previous = _beside(target, "previous")
    return previous if previous.exists() and not target.exists() else None


def finish_replacing(target: Path) -> None:
    """Put the former `target` back if its replacement was killed between two renames. Raises
    OSError."""
    target = target.resolve()
    if _beside(target, "previous").exists():
        with _turn_to_replace(target):
            pass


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
        with if_offered():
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
    """Hard-link a file, or copy it where that fails. Raises OSError."""
    try:
        os.link(source.resolve(), target)
    except OSError:
        copy_file(source, target)


def copy_file(source: Path, target: Path) -> None:
    """Copy a file, with its mode and times if the file system takes them. Raises OSError."""
    shutil.copyfile(source, target)
    _copy_attributes(source, target)


def copy_tree(
    source: Path, target: Path, *, skip: Container[str] = (), keep_links: bool = False
) -> None:
    """Like `copy_file`, for the content of a folder. `target` may exist. `skip` has names directly
    in `source`. Raises OSError."""
    target.mkdir(parents=True, exist_ok=True)
    for name in os.listdir(source):
        if name in skip:
            continue
        if keep_links and (source / name).is_symlink():
            os.symlink(os.readlink(source / name), target / name)
        elif (source / name).is_dir():
            copy_tree(source / name, target / name, keep_links=keep_links)
        else:
            copy_file(source / name, target / name)
    _copy_attributes(source, target)


def _copy_attributes(source: Path, target: Path) -> None:
    with if_offered():
        return shutil.copystat(source, target)
    with if_offered():  # it may have refused only the times
        shutil.copymode(source, target)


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
    mode = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
    if not wait:
        mode |= fcntl.LOCK_NB
    acquire = fcntl.lockf if posix else fcntl.flock
    try:
        acquire(file, mode)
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
