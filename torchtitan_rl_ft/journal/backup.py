"""A copy of a live journal's database, in one file that may leave the host."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable
from pathlib import Path

from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.journal import drop_kinds, schema
from torchtitan_rl_ft.journal.database import sqlite_error
from torchtitan_rl_ft.journal.read_only import Rows

_END = b'{"type":"End"'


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


def hide_causes(
    copy: Path, hide: Callable[[str], str], hide_in_end: Callable[[bytes], bytes | None]
) -> None:
    """Remove each text that may quote an error, and drop deleted content. That reads every page in
    use. Of the reason for a drop only its kind stays, and `hide` gets the reasons of rewinds.
    `hide_in_end` replaces the last record of an episode, or deletes it. Raises JournalError."""
    try:
        with contextlib.closing(sqlite3.connect(copy, isolation_level=None)) as db:
            db.executescript("PRAGMA synchronous=OFF; PRAGMA journal_mode=OFF; BEGIN")
            schema.complete(db)
            query = "SELECT id, record FROM turns WHERE substr(record, 1, ?) = ?"
            for turn, record in db.execute(query, (len(_END), _END)).fetchall():
                record = hide_in_end(record)
                if record is None:
                    db.execute("DELETE FROM turns WHERE id = ?", (turn,))
                else:
                    db.execute("UPDATE turns SET record = ? WHERE id = ?", (record, turn))
            db.create_function("hide_rewind", 1, hide)
            db.execute("UPDATE rewinds SET reason = hide_rewind(reason)")
            db.create_function("hide", 1, drop_kinds.only_kind)
            differs = "iif(typeof(reason) = 'text', reason != hide(reason), 0)"
            for table in ("batches", "groups", "finished_groups"):
                db.execute(f"UPDATE {table} SET reason = hide(reason) WHERE {differs}")
            query = f"SELECT id, hide(reason), groups FROM drops WHERE {differs}"
            for old, reason, groups in db.execute(query).fetchall():  # two may become the same
                ((new,),) = db.execute(
                    "INSERT INTO drops (reason, groups) VALUES (?, ?) ON CONFLICT (reason)"
                    " DO UPDATE SET groups = groups + excluded.groups RETURNING id",
                    (reason, groups),
                )
                db.execute("UPDATE finished_groups SET reason = ? WHERE reason = ?", (new, old))
                db.execute("DELETE FROM drops WHERE id = ?", (old,))
            db.execute("DELETE FROM meta WHERE key = 'outbox'")  # the next job would not emit it
            db.execute("COMMIT")
            db.execute("VACUUM")
    except sqlite3.Error as e:
        raise sqlite_error(e, "write", str(copy)) from e
