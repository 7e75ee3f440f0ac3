"""The journal's SQLite file: durable transactions and errors."""

from __future__ import annotations

import contextlib
import sqlite3
import threading
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base import stored_run
from torchtitan_rl_ft.base.files import fsync_dir
from torchtitan_rl_ft.base.storage.errors import probe, storage_failure
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.journal import readers, schema
from torchtitan_rl_ft.journal.errors import (
    JournalCorrupt,
    JournalError,
    JournalFenced,
    JournalWriteError,
)

FILE_NAME = stored_run.FILE_NAME
BUSY_TIMEOUT_S = 30.0
"""How long a write waits while another program, such as a backup, locks the file. A failed write
ends the run, so this is long, but shorter than recovery.rank_silence_timeout_s."""

QUICK_CHECK_MAX_BYTES = 32 << 20
RECLAIM_PAGES = 256  # in one transaction

# SQLite result codes that mean a failed write rather than a damaged file.
_WRITE_CODES = {
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_READONLY,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_TOOBIG,
    sqlite3.SQLITE_NOMEM,
    sqlite3.SQLITE_PERM,
}


class _Connection(sqlite3.Connection):
    """Waits for storage that fails. SQLite may roll a transaction back at such an error, so all of
    its statements are repeated. They give the same results, because there is only one writer."""

    path: Path | None = None
    transaction: list[Callable[[], object]] | None = None
    """What the open `Database.write` has done so far."""

    def execute(self, sql: str, values: Any = (), /) -> sqlite3.Cursor:
        return self.statement(lambda: sqlite3.Connection.execute(self, sql, values))

    def executemany(self, sql: str, rows: Any, /) -> sqlite3.Cursor:
        rows = list(rows)
        return self.statement(lambda: sqlite3.Connection.executemany(self, sql, rows))

    def statement[T](self, run: Callable[[], T]) -> T:
        if self.transaction is None:
            return run()
        result = self.patiently(run)
        self.transaction.append(run)
        return result

    def patiently[T](self, run: Callable[[], T]) -> T:
        again = False

        def attempt() -> T:
            nonlocal again
            try:
                if again and self.transaction is not None:
                    self.rollback()
                    for earlier in self.transaction:
                        cursor = earlier()
                        if isinstance(cursor, sqlite3.Cursor):
                            cursor.fetchall()
                again = True
                return run()
            except sqlite3.DatabaseError as e:
                _blame_storage(e, self.path)
                raise

        return patiently(self.path or "the temporary journal", attempt)


def _blame_storage(error: sqlite3.Error, path: Path | None) -> None:
    """SQLite reports a file that it cannot read as damaged, and hides why it cannot open one.
    Raises OSError if the storage is the reason."""
    if path is not None and not storage_failure(error):
        probe(path.parent)


class Database:
    """One connection. Safe to call from several threads; `write` blocks are serialised."""

    def __init__(self, path: Path | None, *, exclusive: bool = False) -> None:
        """Open or create `path`; None is a temporary database that ends with the process.

        SQLite shares the index of its write-ahead log through mapped memory, which is not coherent
        between hosts. With `exclusive`, the index is private and the file stays locked until
        `close`. Other processes then read the file without its log (readers.py).

        All pages of a file up to QUICK_CHECK_MAX_BYTES are checked now. In a larger file, damage is
        found when it is read. Raises JournalCorrupt, JournalWriteError.
        """
        self._path = path
        self._shared_folder = path.parent if path and exclusive else None
        self._lock = threading.RLock()
        self._fence: str | None = None
        fresh = path is None or not path.exists() or path.stat().st_size == 0
        with self._errors("open"):
            self._db = sqlite3.connect(
                path or "",  # unlike ":memory:", this spills to a file as it grows
                isolation_level=None,
                check_same_thread=False,
                timeout=BUSY_TIMEOUT_S,
                factory=_Connection,
            )
        self._db.path = path
        try:
            with self._errors("open"):
                if path is not None:
                    readers.mark(path.parent, complete=False)
                if exclusive:  # must precede the first access
                    self._db.execute("PRAGMA locking_mode=EXCLUSIVE")
                    self._db.execute("PRAGMA wal_autocheckpoint=0")  # see _apply_log
                if fresh:
                    self._db.execute("PRAGMA page_size=16384")
                    self._db.execute("PRAGMA auto_vacuum=INCREMENTAL")
                self._db.execute("PRAGMA journal_mode=WAL")
                self._db.execute("PRAGMA synchronous=FULL")
                self._db.execute("PRAGMA foreign_keys=ON")
                self._db.execute("PRAGMA secure_delete=OFF")  # it writes deleted samples over
                self._db.execute(f"PRAGMA journal_size_limit={64 << 20}")
                self._create_schema()
                if not fresh and path and path.stat().st_size <= QUICK_CHECK_MAX_BYTES:
                    check_pages(self._db, self.where)
            if path is not None:
                fsync_dir(path.parent)  # SQLite does it for the WAL, not for a new database
                fsync_dir(path.parent.parent)
        except BaseException:
            self._db.close()
            raise

    @property
    def where(self) -> str:
        return str(self._path) if self._path else "the in-memory journal"

    def _create_schema(self) -> None:
        """Create or upgrade the tables in one transaction."""
        self._db.execute("BEGIN IMMEDIATE")
        tables = self._db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
        if schema.format_of(self._db) == 0 and tables == 0:
            schema.create(self._db)
        check_format(self._db, self.where)
        schema.complete(self._db)
        self._db.execute("COMMIT")

    def take_over(self) -> int:
        """Become the writer and fence earlier owners out. Returns the owner's number, from 1."""
        with self.write() as db:
            row = db.execute("SELECT value FROM meta WHERE key = 'owner'").fetchone()
            owner = int(row[0]) + 1 if row else 1
            db.execute("INSERT OR REPLACE INTO meta VALUES ('owner', ?)", (str(owner),))
        self._fence = str(owner)
        return owner

    @contextlib.contextmanager
    def write(self) -> Generator[sqlite3.Connection]:
        """One durable transaction: on return it is on disk; on any exception nothing changed.

        Raises JournalFenced, JournalWriteError, JournalCorrupt.
        """
        with self._lock, self._errors("write"):
            self._db.transaction = []
            try:
                self._db.execute("BEGIN IMMEDIATE")
                self._db.statement(self._check_fence)
                yield self._db
                self._db.execute("COMMIT")
            except BaseException:
                if self._db.in_transaction:
                    with contextlib.suppress(sqlite3.Error):  # report the first error
                        self._db.rollback()
                raise
            finally:
                self._db.transaction = None
            if self._shared_folder is not None:
                self._apply_log(self._shared_folder)

    def _apply_log(self, folder: Path) -> None:
        """Copy the write-ahead log into the database file, unless that is being read. If this
        fails, the transaction is still durable, and the next one tries again."""
        with contextlib.suppress(sqlite3.Error, OSError), readers.excluded(folder) as alone:
            readers.mark(folder, complete=False)
            if alone:
                busy, logged, applied = self._db.execute("PRAGMA wal_checkpoint").fetchone()
                readers.mark(folder, complete=not busy and logged == applied)

    def has_readers(self) -> bool:
        if self._path is None:
            return False
        with self._lock, readers.excluded(self._path.parent) as alone:
            return not alone

    def _check_fence(self) -> None:
        if self._fence is None:
            return
        row = self._db.cursor().execute("SELECT value FROM meta WHERE key = 'owner'").fetchone()
        if row is None or row[0] != self._fence:
            raise JournalFenced(
                f"{self.where} was taken over by a newer process; this one must stop"
            )

    def all(self, sql: str, *values: Any) -> list[tuple[Any, ...]]:
        with self._lock, self._errors("read"):
            return self._db.patiently(lambda: self._db.cursor().execute(sql, values).fetchall())

    def one(self, sql: str, *values: Any) -> tuple[Any, ...] | None:
        with self._lock, self._errors("read"):
            return self._db.patiently(lambda: self._db.cursor().execute(sql, values).fetchone())

    def reclaim(self) -> bool:
        """Give RECLAIM_PAGES free pages back to the file system. False if there are fewer."""
        if self.all("PRAGMA freelist_count")[0][0] < RECLAIM_PAGES:
            return False
        with self.write() as db:
            before = db.execute("PRAGMA page_count").fetchone()
            for _ in range(RECLAIM_PAGES):
                db.execute("PRAGMA incremental_vacuum(1)").fetchall()
            return db.execute("PRAGMA page_count").fetchone() < before

    def close(self) -> None:
        with self._lock, contextlib.ExitStack() as stack:
            if self._shared_folder is not None:  # closing applies the log
                stack.enter_context(readers.excluded(self._shared_folder, readers.WAIT_S))
            self._db.close()

    @contextlib.contextmanager
    def _errors(self, action: str) -> Generator[None]:
        try:
            yield
        except sqlite3.IntegrityError:
            raise  # a bug in the caller, not a damaged file
        except sqlite3.Error as e:
            raise sqlite_error(e, action, self.where) from e
        except OSError as e:
            raise JournalWriteError(f"cannot {action} {self.where}: {e}") from e


_REMEDY = "restore it from a copy, or move it away and start the run afresh"


def check_format(db: sqlite3.Connection, where: str) -> None:
    """Raises JournalCorrupt unless the database is a journal in this package's format."""
    application = db.execute("PRAGMA application_id").fetchone()[0]
    version = schema.format_of(db)
    if application != schema.APPLICATION_ID:
        raise JournalCorrupt(f"{where} is another program's database: move it away")
    if version not in schema.FORMATS:
        raise JournalCorrupt(
            f"{where} has journal format {version}, which this package cannot read: use the "
            "package version that wrote it"
        )


def check_pages(db: sqlite3.Connection, where: str) -> None:
    """Raises JournalCorrupt if a page is damaged."""
    found = db.execute("PRAGMA quick_check(1)").fetchone()[0]
    if found != "ok":
        raise JournalCorrupt(f"{where} is damaged ({found}): {_REMEDY}")


def sqlite_error(e: sqlite3.Error, action: str, where: str) -> JournalError:
    """Translate an error of SQLite."""
    code = getattr(e, "sqlite_errorcode", 0) & 0xFF
    if code == sqlite3.SQLITE_BUSY:
        return JournalWriteError(
            f"cannot {action} {where}: another program has had it locked for {BUSY_TIMEOUT_S:g} s. "
            "Nothing was changed; end that program, then start the job again"
        )
    if code in _WRITE_CODES or isinstance(e, sqlite3.DataError):
        return JournalWriteError(
            f"cannot {action} {where}: {e}. Nothing was changed; free space or repair the disk, "
            "then start the job again"
        )
    if code in (sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CORRUPT):
        return JournalCorrupt(f"{where} is not a readable journal ({e}): {_REMEDY}")
    return JournalError(f"cannot {action} {where}: {e}")
