"""Reads what a starting job needs to know from the journal of its run, without changing a file.

It stands below `journal/`, because some of the defaults in `config/` depend on whether a job
resumes. To read the journal of a running job, use `journal/read_only.py`.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

FILE_NAME = "journal.sqlite"

# `journal/reach.py` runs these queries too. Each gives at most one row, in every readable format.
UNSEALED_GROUPS = "SELECT count(*) FROM groups WHERE state IN ('pending', 'accepted')"
FREED_THROUGH = "SELECT value + 0 FROM meta WHERE key = 'freed_through'"
LAST_SEALED_STEP = "SELECT max(step) FROM plan"
BATCH_OF_STEP = "SELECT id, digest, payload FROM plan JOIN batches ON id = batch_id WHERE step = ?"
HISTORY_ID_OF_STEP = "SELECT token FROM commits WHERE superseded_by IS NULL AND step = ?"

DRAWN, POSITION = "drawn:", "position:"
"""With a batch id, keys of the table `meta`. The first has what had been drawn when the batch was
sealed, until it is freed. The second has a `Position` that is kept for longer."""

LAST_ORDER = "SELECT coalesce(max(value + 0), 0) FROM meta WHERE key = 'last_order'"


class StoredRun:
    """The journal in `folder`, in any readable format. Without a folder or a journal, it is empty.

    So is a journal that cannot be read, because rollout reports the damage when it opens it.
    `on_error` then gets a description.
    """

    def __init__(self, folder: Path | None, on_error: Callable[[str], None] | None = None) -> None:
        self._path = None if folder is None else folder / FILE_NAME
        self._on_error = on_error

    def was_used(self) -> bool:
        """Whether a run has written to the journal. A damaged or locked journal counts as used."""
        try:
            tables = "groups", "batches"  # a rollback to step 0 leaves only dropped batches
            return any(self._select(f"SELECT 1 FROM {table} LIMIT 1") for table in tables)
        except sqlite3.Error as e:
            # The first writer may have been killed before it created the tables.
            return "no such table" not in str(e)

    def has_groups(self) -> bool:
        return bool(self._row("SELECT 1 FROM groups LIMIT 1"))

    def needs_checkpoint(self) -> bool:
        """Whether batches are freed, so that the run cannot rewind to the initial model."""
        return bool(self.freed_through())

    def freed_through(self) -> int:
        return self._value(FREED_THROUGH) or 0

    def last_sealed_step(self) -> int:
        return self._value(LAST_SEALED_STEP) or 0

    def last_order(self) -> int:
        """See `Journal.last_order`."""
        return self._value(LAST_ORDER) or 0

    def history_id(self, step: int) -> str | None:
        """Identifies the weights after `step`. None if that step is not committed."""
        return self._value(HISTORY_ID_OF_STEP, step)

    def cursor(self) -> str | None:
        """The position of the prompt source, as JSON."""
        return self._value("SELECT cursor FROM source")

    def cursor_after(self, step: int) -> str | None:
        """The `cursor` that going back to `step` restores; see `Position` in discarding.py."""
        query = (
            "SELECT json_extract(value, ?) FROM meta, plan WHERE step = ? AND key = ? || batch_id"
        )
        for kind, path in ((POSITION, "$.cursor"), (DRAWN, "$[0]")):
            row = self._row(query, path, step, kind)
            if row:
                return row[0]
        return self.cursor() if step else None

    def surplus_groups(self, per_step: int, after_step: int = 0) -> int:
        """How many more prompt groups the later sealed steps hold than `per_step` each."""
        # A journal that is not converted yet has only `groups`, and an empty one has neither.
        table = self._value(
            "SELECT min(name) FROM sqlite_master WHERE name IN ('all_groups', 'groups')"
        )
        if table is None:
            return 0
        later = "SELECT batch_id FROM plan WHERE step > ?"
        query = (
            f"SELECT count(*) - ? * (SELECT count(*) FROM ({later})) FROM {table} "
            f"WHERE state = 'sealed' AND batch_id IN ({later})"
        )
        return self._value(query, per_step, after_step, after_step) or 0

    def _value(self, query: str, *values: Any) -> Any:
        row = self._row(query, *values)
        return row[0] if row else None

    def _row(self, query: str, *values: Any) -> tuple[Any, ...] | None:
        try:
            return self._select(query, *values)
        except sqlite3.Error as e:
            if self._on_error is not None:
                self._on_error(f"cannot read {self._path} ({e})")
            return None

    def _select(self, query: str, *values: Any) -> tuple[Any, ...] | None:
        path = self._path
        if path is None or not os.path.exists(path):
            return None
        # A closed journal's write-ahead log is absent or empty. An ordinary reader would create it,
        # and write to its index.
        try:
            is_logged = os.path.getsize(f"{path}-wal") > 0
        except OSError:
            is_logged = False
        options = "mode=ro" if is_logged else "mode=ro&immutable=1"
        with closing(sqlite3.connect(f"{path.as_uri()}?{options}", uri=True, timeout=5.0)) as db:
            return db.execute(query, values).fetchone()
