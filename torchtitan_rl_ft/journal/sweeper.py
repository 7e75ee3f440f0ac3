"""Gives back the space of finished steps, in a thread and in short transactions."""

from __future__ import annotations

import threading
from concurrent.futures import Future, ThreadPoolExecutor

from torchtitan_rl_ft.journal.batch_files import BatchFiles
from torchtitan_rl_ft.journal.database import Database

GROUPS_AT_ONCE = 256
PAUSE_S = 0.005  # between two transactions, so that the ledger gets the database
READER_POLL_S = 0.2


class Sweeper:
    """Each sweep also does what an earlier one left undone, so it may be interrupted anywhere."""

    def __init__(self, db: Database, files: BatchFiles) -> None:
        self._db, self._files = db, files
        self._thread = ThreadPoolExecutor(1, "journal-sweeper")
        self._closing = threading.Event()
        self._last: Future[None] | None = None

    def start(self, freed_batch: int, finished_batch: int) -> None:
        """Remove the files of the batches up to the first id, and the prompts of those up to the
        second. Raises the JournalError of the previous sweep."""
        if self._last is not None and not self._last.cancel() and self._last.done():
            self.wait()
        self._last = self._thread.submit(self._sweep, freed_batch, finished_batch)

    def wait(self) -> None:
        """Wait for the last sweep. Raises its JournalError."""
        last, self._last = self._last, None
        if last is not None:
            last.result()

    def close(self) -> None:
        self._closing.set()
        self._thread.shutdown()

    def _sweep(self, freed_batch: int, finished_batch: int) -> None:
        while self._db.has_readers():  # in their view, these batches may not be freed yet
            if self._closing.wait(READER_POLL_S):
                return
        self._files.remove(lambda batch_id, _: batch_id <= freed_batch)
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
