"""Takes prompt groups back to where they stood after a step, so that they are generated again.

A group keeps its id. It therefore keeps its place in the order, and in sync mode in its batch.
The functions run in the caller's transaction.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable

import msgspec

from torchtitan_rl_ft.base.stored_run import DRAWN, POSITION
from torchtitan_rl_ft.journal import drop_kinds
from torchtitan_rl_ft.journal.partials import forget

REISSUED = "+"
"""Ends the key of a group that repeats the prompt of a dropped one."""

_NO_LIMIT = 2**62
_SUCCESSOR = f"key = coalesce(g.key, g.id) || '{REISSUED}' AND id <= :last"
_LATER = f"""
SELECT id FROM groups g WHERE id <= :last AND (
    batch_id > :batch OR batch_id IS NULL AND (
        state != 'dropped'
        OR id > coalesce(
            (SELECT max(id) FROM groups WHERE batch_id = :batch),
            (SELECT max(id) FROM finished_groups WHERE batch_id = :batch), 0)
        OR changed_wall_s > (SELECT sealed_wall_s FROM batches WHERE id = :batch)
    )
) AND NOT EXISTS (SELECT 1 FROM groups WHERE {_SUCCESSOR})
AND NOT EXISTS (SELECT 1 FROM finished_groups WHERE {_SUCCESSOR})
ORDER BY id
"""


def later_groups(db: sqlite3.Connection, batch_id: int, last: int = _NO_LIMIT) -> list[int]:
    """The groups whose fate was decided after this batch was sealed, or is open. A group whose
    prompt has moved to a new group is left out. Groups after `last` are ignored."""
    return [group_id for (group_id,) in db.execute(_LATER, {"batch": batch_id, "last": last})]


def make_pending(db: sqlite3.Connection, group_ids: Iterable[int], now_wall_s: float) -> None:
    for group_id in group_ids:
        (reason,) = db.execute("SELECT reason FROM groups WHERE id = ?", (group_id,)).fetchone()
        if reason is not None:
            drop_kinds.count(db, reason, -1)
        forget(db, group_id)
        db.execute(
            "UPDATE groups SET state = 'pending', samples = NULL, meta = NULL, min_version = NULL,"
            " max_version = NULL, batch_id = NULL, reason = NULL, changed_wall_s = ? WHERE id = ?",
            (now_wall_s, group_id),
        )


def mark_drawn(db: sqlite3.Connection, batch_id: int) -> None:
    """Note how far the data source has got. A source without a state cannot go back."""
    drawn = _drawn(db)
    if drawn[0] not in (None, "null"):
        db.execute("INSERT INTO meta VALUES (?, ?)", (f"{DRAWN}{batch_id}", json.dumps(drawn)))


def keep_marks(db: sqlite3.Connection, kind: str, first: int = 0, last: int = _NO_LIMIT) -> None:
    """Remove the keys of one kind, except for the batches from `first` to `last`."""
    db.execute(
        "DELETE FROM meta WHERE key GLOB ? AND replace(key, ?, '') + 0 NOT BETWEEN ? AND ?",
        (f"{kind}*", kind, first, last),
    )


def _drawn(db: sqlite3.Connection) -> tuple[str | None, int]:
    query = "SELECT (SELECT cursor FROM source), coalesce(max(id), 0) FROM groups"
    return db.execute(query).fetchone()


class Position(msgspec.Struct):
    """The data position after a step. It outlasts the prompts of the steps that follow."""

    cursor: str | None
    last_group: int
    """The last one that was drawn before `cursor`."""

    groups: list[tuple[int, str | None, str]]
    """The id, key and prompt of the step's `later_groups`."""

    @classmethod
    def after(cls, db: sqlite3.Connection, batch_id: int) -> Position:
        if not batch_id:
            return cls(None, 0, [])
        query = "SELECT value FROM meta WHERE key = ?"
        kept = db.execute(query, (f"{POSITION}{batch_id}",)).fetchone()
        if kept:
            return msgspec.json.decode(kept[0], type=cls)
        mark = db.execute(query, (f"{DRAWN}{batch_id}",)).fetchone()
        cursor, last_group = json.loads(mark[0]) if mark else _drawn(db)
        query = "SELECT id, key, prompt FROM groups WHERE id = ?"
        groups = [
            db.execute(query, (i,)).fetchone() for i in later_groups(db, batch_id, last_group)
        ]
        return cls(cursor, last_group, groups)

    def restore(self, db: sqlite3.Connection, now_wall_s: float) -> list[int]:
        """Forget the groups that the data source will draw again. Returns the pending ones."""
        ids = [group_id for group_id, _, _ in self.groups]
        later = "(id > ? OR id IN (SELECT value FROM json_each(?)))"
        values = self.last_group, msgspec.json.encode(ids).decode()
        query = f"SELECT reason, count(*) FROM all_groups WHERE state = 'dropped' AND {later}"
        for reason, groups in db.execute(f"{query} GROUP BY 1", values).fetchall():
            drop_kinds.count(db, reason, -groups)
        for table in ("partials", "turns", "source"):
            db.execute(f"DELETE FROM {table}")
        for table in ("groups", "finished_groups"):
            gone = db.execute(f"DELETE FROM {table} WHERE {later}", values).rowcount
            db.execute("UPDATE meta SET value = value - ? WHERE key = 'issued'", (gone,))
        db.executemany(
            "INSERT INTO groups (id, key, prompt, state, issued_wall_s, changed_wall_s)"
            " VALUES (?, ?, ?, 'pending', ?, ?)",
            [(*group, now_wall_s, now_wall_s) for group in self.groups],
        )
        # SQLite numbers a new group after the highest id in this table.
        db.execute(
            "INSERT OR IGNORE INTO groups (id, key, prompt, state, batch_id, reason, issued_wall_s,"
            " changed_wall_s) SELECT id, key, 'null', state, batch_id, reason, 0, 0"
            " FROM all_groups WHERE id = ?",
            (self.last_group,),
        )
        moved = db.execute("DELETE FROM finished_groups WHERE id = ?", (self.last_group,)).rowcount
        db.execute("UPDATE meta SET value = value - ? WHERE key = 'issued'", (moved,))
        if self.cursor is not None:
            db.execute("INSERT INTO source VALUES (1, ?)", (self.cursor,))
        return ids
