"""Gives back the space of finished steps, in a thread and in short transactions."""

from __future__ import annotations

import json
import threading
from collections.abc import Collection
from concurrent.futures import Future, ThreadPoolExecutor

from torchtitan_rl_ft.journal.batch_files import BatchFiles
from torchtitan_rl_ft.journal.database import Database
from torchtitan_rl_ft.journal.record_files import ACCEPTED, PARTIALS, RecordFiles

GROUPS_AT_ONCE = 256
PAUSE_S = 0.005  # between two transactions, so that the ledger gets the database
READER_POLL_S = 0.2


class Sweeper:
    """Each sweep also does what an earlier one left undone, so it may be interrupted anywhere."""

    def __init__(self, db: Database, files: BatchFiles, records: RecordFiles) -> None:
        self._db, self._files, self._records = db, files, records
        self._thread = ThreadPoolExecutor(1, "journal-sweeper")
        self._closing = threading.Event()
        self._last: Future[None] | None = None
        self._of_partials: Future[None] | None = None

    def start(self, freed_batch: int, finished_batch: int) -> None:
        """Remove the files of the batches up to the first id, and the prompts of those up to the
        second. Raises the JournalError of the previous sweep."""
        if self._last is not None and not self._last.cancel() and self._last.done():
            self.wait()
        self._last = self._thread.submit(self._sweep, freed_batch, finished_batch)

    def start_on_partials(self) -> None:
        """Remove the unfinished records of the groups that are no longer pending. If that fails,
        the next whole sweep tries again, and reports it."""

        def sweep() -> None:
            if self._records.has_partials and self._await_no_readers():
                self._remove_partials()

        if self._of_partials is not None:
            self._of_partials.cancel()
        self._of_partials = self._thread.submit(sweep)

    def remove_records(self, freed_batch: int) -> None:
        """Remove the records of dropped groups, and of the batches up to this id. Those of a group
        that the database does not know stay, because an import writes them first."""
        is_done = f"state = 'dropped' OR batch_id <= {freed_batch:d}"
        self._remove_partials()
        self._records.remove(ACCEPTED, lambda ids: self._among(ids, is_done))

    def _remove_partials(self) -> None:
        self._records.remove(PARTIALS, lambda ids: {*ids} - self._among(ids, "state = 'pending'"))

    def _among(self, group_ids: Collection[int], condition: str) -> set[int]:
        query = "SELECT id FROM groups WHERE id IN (SELECT value FROM json_each(?))"
        rows = self._db.all(f"{query} AND ({condition})", json.dumps([*group_ids]))
        return {group_id for (group_id,) in rows}

    def wait(self) -> None:
        """Wait for the last sweep. Raises its JournalError."""
        last, self._last = self._last, None
        if last is not None:
            last.result()

    def close(self) -> None:
        self._closing.set()
        self._thread.shutdown()

    def _await_no_readers(self) -> bool:
        """In a reader's view, the files may still be needed. False if the journal is closed."""
        while self._db.has_readers():
            if self._closing.wait(READER_POLL_S):
                return False
        return True

    def _sweep(self, freed_batch: int, finished_batch: int) -> None:
        if not self._await_no_readers():
            return
        self._files.remove(lambda batch_id, _: batch_id <= freed_batch)
        self.remove_records(freed_batch)
        while self._finish_groups(finished_batch) or self._db.reclaim():
            if self._closing.wait(PAUSE_S):
                return

    def _finish_groups(self, batch_id: int) -> bool:
        """Move some rows to `finished_groups`: those of the batches up to `batch_id`, and those
        dropped before that was sealed. The newest row stays, or SQLite would reuse its id."""
        ids = batch_id and self._db.all(
            "SELECT id FROM (SELECT id FROM groups WHERE batch_id <= ? UNION ALL"
            " SELECT id FROM groups WHERE batch_id IS NULL AND state = 'dropped' AND id <"
            "  (SELECT id FROM groups WHERE batch_id > ? ORDER BY batch_id, id LIMIT 1)"
            "  AND changed_wall_s <= (SELECT sealed_wall_s FROM batches WHERE id = ?))"
            " WHERE +id < (SELECT max(id) FROM groups) LIMIT ?",
            batch_id,
            batch_id,
            batch_id,
            GROUPS_AT_ONCE,
        )
        if not ids:
            return False
        with self._db.write() as db:
            db.executemany(
                "INSERT INTO finished_groups SELECT coalesce(key, 0), g.id, batch_id,"
                " coalesce(d.id, reason) FROM groups g LEFT JOIN drops d USING (reason)"
                " WHERE g.id = ?",
                ids,
            )
            db.executemany("DELETE FROM groups WHERE id = ?", ids)
        return True
