"""A copy of a live journal's database, in one file that may leave the host."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable
from pathlib import Path

from torchtitan_rl_ft.journal import schema
from torchtitan_rl_ft.journal.database import sqlite_error
from torchtitan_rl_ft.journal.read_only import Rows
from torchtitan_rl_ft.storage.listing import glob


def write(rows: Rows, copy: Path) -> None:
    """Write the journal that `rows` reads. Raises OSError."""
    assert rows.db is not None
    copy.parent.mkdir(exist_ok=True)
    for leftover in glob(copy.parent, f"{copy.name}*"):
        leftover.unlink()
    with contextlib.closing(sqlite3.connect(copy)) as db:
        db.execute("PRAGMA synchronous=OFF")
        rows.db.backup(db)


def drop_pickles(copy: Path, ending: Callable[[bytes], bytes | None]) -> None:
    """Remove the environments' snapshots from a journal that has come from elsewhere. Without its
    snapshot an episode would repeat its calls, so `ending` gets its last record, and returns one
    to append, if any. Raises JournalError."""
    try:
        with contextlib.closing(sqlite3.connect(copy, isolation_level=None)) as db:
            query = "SELECT name FROM sqlite_master WHERE type = 'trigger' AND sql != ?"
            for (name,) in db.execute(query, [schema.COUNT_ISSUED.strip()]).fetchall():
                raise sqlite3.DatabaseError(f"unknown trigger {name!r}")  # it could add one later
            last_rows = db.execute(
                "SELECT group_id, sample, policy_step, record FROM turns WHERE id IN"
                " (SELECT max(id) FROM turns GROUP BY group_id, sample HAVING count(snapshot))"
            )
            db.executemany(
                "INSERT INTO turns (group_id, sample, policy_step, record) VALUES (?, ?, ?, ?)",
                [(*episode, end) for *episode, last in last_rows if (end := ending(last))],
            )
            db.execute("UPDATE turns SET snapshot = NULL")
    except sqlite3.Error as e:
        raise sqlite_error(e, "write", str(copy)) from e


def hide_causes(copy: Path, hide: Callable[[str], str]) -> None:
    """Apply `hide` to each text that may quote an error, and drop deleted content. That reads every
    page in use. Raises JournalError."""
    try:
        with contextlib.closing(sqlite3.connect(copy, isolation_level=None)) as db:
            db.executescript("PRAGMA synchronous=OFF; PRAGMA journal_mode=OFF; BEGIN")
            schema.complete(db)
            db.create_function("hide", 1, hide)
            differs = "iif(typeof(reason) = 'text', reason != hide(reason), 0)"
            for table in ("batches", "groups", "finished_groups", "rewinds"):
                db.execute(f"UPDATE {table} SET reason = hide(reason) WHERE {differs}")
            query = f"SELECT id, hide(reason), groups FROM drops WHERE {differs}"
            for old, reason, groups in db.execute(query).fetchall():  # two may become the same
                ((new,),) = db.execute(
                    "INSERT INTO drops (reason, groups) VALUES (?1, ?2) ON CONFLICT (reason)"
                    " DO UPDATE SET groups = groups + ?2 RETURNING id",
                    (reason, groups),
                )
                db.execute("UPDATE finished_groups SET reason = ? WHERE reason = ?", (new, old))
                db.execute("DELETE FROM drops WHERE id = ?", (old,))
            db.execute("DELETE FROM meta WHERE key = 'outbox'")  # the next job would not emit it
            db.execute("COMMIT")
            db.execute("VACUUM")
    except sqlite3.Error as e:
        raise sqlite_error(e, "write", str(copy)) from e
