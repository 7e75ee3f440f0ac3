"""The base of `Journal`'s parts: the database, the event outbox and the change listeners."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Generator

from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.journal.database import Database
from torchtitan_rl_ft.journal.outbox import Outbox
from torchtitan_rl_ft.journal.record_files import RecordFiles


class Tables:
    record_files: RecordFiles

    def __init__(self, db: Database, events: EventSink, wall_s: Callable[[], float]) -> None:
        self._db, self._events, self._wall_s = db, events, wall_s
        self._outbox = Outbox(db, events)
        self._mutex = threading.RLock()
        self._listeners: list[Callable[[], None]] = []

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` after each change, on the thread that made it."""
        self._listeners.append(listener)

    @contextlib.contextmanager
    def _change(self) -> Generator[None]:
        """Hold the mutex for one transaction and the update of the copies in memory. If the block
        succeeds, emit the events that it put in the outbox and call the listeners."""
        with self._mutex:
            try:
                yield
            finally:
                emits = self._outbox.take()
        for call in (*emits, *self._listeners):
            call()

    def _places_column(self, table: str, *, add: bool = False) -> str:
        """Return what selects the places of records in `partials` or `turns`. A table has that
        column only once a job has stored records there, which first sets `add`."""
        query = "SELECT 1 FROM pragma_table_info(?) WHERE name = 'records'"
        if self._db.one(query, table):
            return "records"
        if not add:
            return "NULL"
        with self._db.write() as db:
            if not db.execute(query, (table,)).fetchone():
                db.execute(f"ALTER TABLE {table} ADD COLUMN records TEXT")
        return "records"

    def _meta(self, key: str) -> str | None:
        row = self._db.one("SELECT value FROM meta WHERE key = ?", key)
        return None if row is None else row[0]

    def _number(self, sql: str) -> int:
        row = self._db.one(sql)
        assert row is not None
        return row[0]
