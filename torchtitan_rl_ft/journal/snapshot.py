"""Read-only access to a journal from another process, also while its owner writes to it."""

from __future__ import annotations

import contextlib
import os
import shutil
import sqlite3
import tempfile
import urllib.parse
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.journal.database import FILE_NAME, check_format, check_pages, sqlite_error
from torchtitan_rl_ft.journal.errors import JournalError

Rows = Callable[..., list[tuple[Any, ...]]]

LOCK_WAIT_S = 0.2
COPY_ATTEMPTS = 20
WAL_HEADER_BYTES = 32


@contextlib.contextmanager
def snapshot(folder: Path) -> Generator[Rows]:
    """A read-only query function on a consistent snapshot of the journal in `folder`.

    A journal that its owner keeps locked is copied to a temporary folder. The owner's own process
    must not do that: closing any descriptor of a file releases the process's locks on it.

    Raises JournalError if the journal is missing, damaged or of another format.
    """
    path = folder / FILE_NAME
    if not path.is_file():
        raise JournalError(
            f"there is no journal in {folder}: no run with a journal has been started there"
        )
    try:
        with contextlib.ExitStack() as stack:
            try:
                db = stack.enter_context(_reading(path, str(path)))
            except sqlite3.OperationalError as e:
                if e.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY:
                    raise
                db = stack.enter_context(_reading(stack.enter_context(_copy(path)), str(path)))
            yield lambda sql, *values: db.execute(sql, values).fetchall()
    except sqlite3.Error as e:
        raise sqlite_error(e, "read", str(path)) from e


@contextlib.contextmanager
def _reading(path: Path, where: str) -> Generator[sqlite3.Connection]:
    db = sqlite3.connect(_uri(path), uri=True, isolation_level=None, timeout=LOCK_WAIT_S)
    with contextlib.closing(db):
        db.execute("BEGIN")
        check_format(db, where)
        check_pages(db, where)
        yield db


def _uri(path: Path) -> str:
    """SQLite creates a file next to the journal even for reading, unless told it is immutable."""
    wal = _wal(path)
    immutable = os.statvfs(path).f_flag & os.ST_RDONLY and not (wal.exists() and wal.stat().st_size)
    return f"file:{urllib.parse.quote(str(path.resolve()))}?" + (
        "immutable=1" if immutable else "mode=ro"
    )


@contextlib.contextmanager
def _copy(path: Path) -> Generator[Path]:
    """Yield a consistent copy of a database that is being written. Raises JournalError."""
    with tempfile.TemporaryDirectory(prefix="rl_ft-journal-") as folder:
        copy = Path(folder) / path.name
        try:
            copied = any(_try_copy(path, copy) for _ in range(COPY_ATTEMPTS))
        except OSError as e:
            raise JournalError(
                f"cannot copy {path}, which is in use, to {folder}: {e.strerror}. Set TMPDIR to a "
                "folder with room for it"
            ) from e
        if not copied:
            raise JournalError(f"{path} changes faster than it can be copied: try again later")
        yield copy


def _try_copy(path: Path, copy: Path) -> bool:
    """The database changes only by taking pages from its write-ahead log. A copy of the log that is
    made afterwards has all of those, unless the log was restarted, which changes its header."""
    header = _wal_header(path)
    shutil.copyfile(path, copy)
    try:
        shutil.copyfile(_wal(path), _wal(copy))
    except FileNotFoundError:  # the owner has closed the database
        _wal(copy).unlink(missing_ok=True)
    return _wal_header(path) == header


def _wal_header(path: Path) -> bytes:
    try:
        with _wal(path).open("rb") as wal:
            return wal.read(WAL_HEADER_BYTES)
    except FileNotFoundError:
        return b""


def _wal(path: Path) -> Path:
    return path.with_name(f"{path.name}-wal")
