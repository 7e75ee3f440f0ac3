"""The journal's SQLite file: its schema, durable transactions, and errors."""

from __future__ import annotations

import contextlib
import sqlite3
import threading
from collections.abc import Generator
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.journal.errors import (
    JournalCorrupt,
    JournalError,
    JournalFenced,
    JournalWriteError,
)
from torchtitan_rl_ft.run_folder import fsync_dir

FILE_NAME = "journal.sqlite"
SCHEMA_VERSION = 2
BUSY_TIMEOUT_S = 30.0
"""How long a write waits while another program, such as a backup, locks the file. A failed write
ends the run, so this is long, but shorter than recovery.rank_silence_timeout_s."""

QUICK_CHECK_MAX_BYTES = 1 << 28
APPLICATION_ID = 0x54544A31  # "TTJ1", so that another program's database is not taken for ours

SCHEMA = """
CREATE TABLE meta (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;

-- The data source's position, written in one transaction with the prompts drawn up to it.
CREATE TABLE source (id INTEGER PRIMARY KEY CHECK (id = 1), cursor TEXT NOT NULL);

CREATE TABLE batches (
    id INTEGER PRIMARY KEY,
    state TEXT NOT NULL CHECK (state IN ('sealed', 'dropped')),
    reason TEXT CHECK ((state = 'dropped') = (reason IS NOT NULL)),
    digest TEXT NOT NULL,
    payload BLOB,                     -- NULL once a durable checkpoint covers it
    meta TEXT NOT NULL,
    samples INTEGER NOT NULL,
    tokens INTEGER NOT NULL,
    sealed_wall_s REAL NOT NULL
);

CREATE TABLE groups (
    id INTEGER PRIMARY KEY,
    key TEXT UNIQUE,
    prompt TEXT NOT NULL,
    state TEXT NOT NULL CHECK (state IN ('pending', 'accepted', 'sealed', 'dropped')),
    samples BLOB,                     -- safetensors, while accepted
    meta TEXT,
    min_version INTEGER,
    max_version INTEGER,
    batch_id INTEGER REFERENCES batches (id),
    reason TEXT,
    issued_wall_s REAL NOT NULL,
    changed_wall_s REAL NOT NULL,
    CHECK ((state = 'accepted') = (samples IS NOT NULL)),
    CHECK (state != 'sealed' OR batch_id IS NOT NULL),
    CHECK (state NOT IN ('pending', 'accepted') OR batch_id IS NULL),
    CHECK ((state = 'dropped') = (reason IS NOT NULL))
);
CREATE INDEX groups_state ON groups (state);
CREATE INDEX groups_batch ON groups (batch_id);

CREATE TABLE plan (step INTEGER PRIMARY KEY, batch_id INTEGER NOT NULL UNIQUE
    REFERENCES batches (id));

CREATE TABLE rewinds (
    id INTEGER PRIMARY KEY,
    from_step INTEGER NOT NULL,
    to_step INTEGER NOT NULL CHECK (to_step < from_step),
    reason TEXT NOT NULL,
    member TEXT NOT NULL,
    at_wall_s REAL NOT NULL
);

CREATE TABLE commits (
    id INTEGER PRIMARY KEY,
    step INTEGER NOT NULL CHECK (step > 0),
    batch_id INTEGER NOT NULL REFERENCES batches (id),
    digest TEXT NOT NULL,
    prev_token TEXT NOT NULL,
    token TEXT NOT NULL,
    participants INTEGER NOT NULL,
    quorum_id INTEGER NOT NULL,
    shares TEXT NOT NULL,             -- JSON: [group, samples, tokens] of each participant
    reporter TEXT NOT NULL,
    adopted INTEGER NOT NULL,         -- 1: the report was lost, and a trainer's tail supplied it
    metrics TEXT,                     -- from the first report, NULL until one arrives
    committed_wall_s REAL NOT NULL,
    superseded_by INTEGER REFERENCES rewinds (id)
);
CREATE UNIQUE INDEX commits_live_step ON commits (step) WHERE superseded_by IS NULL;
CREATE UNIQUE INDEX commits_live_batch ON commits (batch_id) WHERE superseded_by IS NULL;

CREATE TABLE checkpoints (
    id INTEGER PRIMARY KEY, step INTEGER NOT NULL, token TEXT NOT NULL, path TEXT NOT NULL,
    saved_wall_s REAL NOT NULL, UNIQUE (step, token, path)
);

CREATE TABLE published (
    version INTEGER NOT NULL, step INTEGER NOT NULL, token TEXT NOT NULL,
    published_wall_s REAL NOT NULL, PRIMARY KEY (version, step, token)
) WITHOUT ROWID;

CREATE TABLE duties (
    kind TEXT NOT NULL, step INTEGER NOT NULL, token TEXT NOT NULL, era INTEGER NOT NULL,
    holder TEXT NOT NULL, done INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (kind, step, token, era)
) WITHOUT ROWID;

CREATE TABLE members (
    uuid TEXT PRIMARY KEY, replica_id INTEGER NOT NULL, pid INTEGER NOT NULL,
    start_time REAL NOT NULL, host TEXT NOT NULL
) WITHOUT ROWID;
"""

# Older journals of the same SCHEMA_VERSION lack this table, so it is created on every open.
PARTIALS = """
CREATE TABLE IF NOT EXISTS partials (
    id INTEGER PRIMARY KEY,
    group_id INTEGER NOT NULL REFERENCES groups (id),
    sample INTEGER NOT NULL,
    start INTEGER NOT NULL,           -- position of the first of these tokens in the sample
    output_ids BLOB NOT NULL,         -- int32
    logprobs BLOB NOT NULL,           -- float32
    versions BLOB NOT NULL,           -- int32
    finish_reason TEXT                -- set if the sample ends with these tokens
)
"""
PARTIALS_INDEX = "CREATE INDEX IF NOT EXISTS partials_group ON partials (group_id)"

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


class Database:
    """One connection. Safe to call from several threads; `write` blocks are serialised."""

    def __init__(self, path: Path | None, *, exclusive: bool = False) -> None:
        """Open or create `path`; None keeps everything in memory.

        SQLite shares the index of its write-ahead log through mapped memory, which is not coherent
        between hosts. With `exclusive`, the index is private and the file stays locked until
        `close`. Other processes then read a copy (snapshot.py).

        All pages of a file up to QUICK_CHECK_MAX_BYTES are checked now. In a larger file, damage is
        found when it is read. Raises JournalCorrupt, JournalWriteError.
        """
        self._path = path
        self._lock = threading.RLock()
        self._fence: str | None = None
        fresh = path is None or not path.exists() or path.stat().st_size == 0
        with self._errors("open"):
            self._db = sqlite3.connect(
                path or ":memory:",
                isolation_level=None,
                check_same_thread=False,
                timeout=BUSY_TIMEOUT_S,
            )
        try:
            with self._errors("open"):
                if exclusive:  # must precede the first access
                    self._db.execute("PRAGMA locking_mode=EXCLUSIVE")
                if fresh:
                    self._db.execute("PRAGMA page_size=16384")
                    self._db.execute("PRAGMA auto_vacuum=INCREMENTAL")
                self._db.execute("PRAGMA journal_mode=WAL")
                self._db.execute("PRAGMA synchronous=FULL")
                self._db.execute("PRAGMA foreign_keys=ON")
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
        """Create the tables in one transaction, unless they exist."""
        self._db.execute("BEGIN IMMEDIATE")
        version = self._db.execute("PRAGMA user_version").fetchone()[0]
        tables = self._db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
        if version == 0 and tables == 0:
            for statement in SCHEMA.split(";"):
                self._db.execute(statement)
            self._db.execute(f"PRAGMA application_id={APPLICATION_ID}")
            self._db.execute(f"PRAGMA user_version={SCHEMA_VERSION}")
        else:
            check_format(self._db, self.where)
        self._db.execute(PARTIALS)
        self._db.execute(PARTIALS_INDEX)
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
            self._db.execute("BEGIN IMMEDIATE")
            try:
                self._check_fence()
                yield self._db
                self._db.execute("COMMIT")
            except BaseException:
                if self._db.in_transaction:
                    with contextlib.suppress(sqlite3.Error):  # report the first error
                        self._db.execute("ROLLBACK")
                raise

    def _check_fence(self) -> None:
        if self._fence is None:
            return
        row = self._db.execute("SELECT value FROM meta WHERE key = 'owner'").fetchone()
        if row is None or row[0] != self._fence:
            raise JournalFenced(
                f"{self.where} was taken over by a newer process; this one must stop"
            )

    def all(self, sql: str, *values: Any) -> list[tuple[Any, ...]]:
        with self._lock, self._errors("read"):
            return self._db.execute(sql, values).fetchall()

    def one(self, sql: str, *values: Any) -> tuple[Any, ...] | None:
        with self._lock, self._errors("read"):
            return self._db.execute(sql, values).fetchone()

    def reclaim(self) -> None:
        """Give free pages back to the file system."""
        with self._lock, self._errors("write"):
            self._db.execute("PRAGMA incremental_vacuum").fetchall()

    def close(self) -> None:
        with self._lock:
            self._db.close()

    @contextlib.contextmanager
    def _errors(self, action: str) -> Generator[None]:
        try:
            yield
        except sqlite3.IntegrityError:
            raise  # a bug in the caller, not a damaged file
        except sqlite3.Error as e:
            raise sqlite_error(e, action, self.where) from e


_REMEDY = "restore it from a copy, or move it away and start the run afresh"


def check_format(db: sqlite3.Connection, where: str) -> None:
    """Raises JournalCorrupt unless the database is a journal in this package's format."""
    application = db.execute("PRAGMA application_id").fetchone()[0]
    version = db.execute("PRAGMA user_version").fetchone()[0]
    if application != APPLICATION_ID:
        raise JournalCorrupt(f"{where} is another program's database: move it away")
    if version != SCHEMA_VERSION:
        raise JournalCorrupt(
            f"{where} has journal format {version}, this package reads {SCHEMA_VERSION}: use the "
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
