"""Converts a journal of format 2, which 0.1.0 wrote.

A journal has a format number and a lock of its own, so the journal calls this when it is opened.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from torchtitan_rl_ft.journal import drop_kinds, schema

if TYPE_CHECKING:
    import sqlite3

    from torchtitan_rl_ft.journal.batch_files import BatchFiles
    from torchtitan_rl_ft.journal.database import Database


def convert_tables(db: sqlite3.Connection) -> None:
    """Add the totals and the counts of dropped groups, in the open transaction."""
    schema.add_totals(db)
    for reason, groups in db.execute(
        "SELECT reason, count(*) FROM groups WHERE state = 'dropped' GROUP BY 1 ORDER BY 2 DESC"
    ):
        drop_kinds.count(db, reason, groups)


def add_views(db: sqlite3.Connection) -> None:
    """Give a reader today's view of the groups, without changing any file."""
    db.execute(f"CREATE TEMP VIEW all_groups AS {schema.GROUP_ROWS}")


def move_batch(db: Database, files: BatchFiles, batch_id: int, digest: str) -> None:
    """Move one batch from the database to a file. One at a time needs little disk space, and
    survives a kill."""
    (row,) = db.all("SELECT payload FROM batches WHERE id = ?", batch_id)
    if files.write(batch_id, row).digest != digest:
        return  # the damage becomes an error only if someone reads the batch
    with db.write() as writer:
        writer.execute("UPDATE batches SET payload = NULL WHERE id = ?", (batch_id,))
    while db.reclaim():
        pass


def drops_by_kind(db: Database, total: int) -> Counter[str]:
    """The reported drops, of which only the `total` is stored. It covers the earliest ones."""
    first = db.all(
        "SELECT reason, 1 FROM groups WHERE state = 'dropped' ORDER BY changed_wall_s, id LIMIT ?",
        total,
    )
    return drop_kinds.by_kind(first)
