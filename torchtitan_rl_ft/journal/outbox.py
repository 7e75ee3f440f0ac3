"""A transactional outbox, so that a kill between a journal write and its event loses no event."""

from __future__ import annotations

import functools
import itertools
import json
import sqlite3
from collections.abc import Callable
from typing import Any

from torchtitan_rl_ft.events.jsonl import JsonlTail
from torchtitan_rl_ft.events.log import EventLog, EventSink, Kind, read_event
from torchtitan_rl_ft.journal.database import Database


class Outbox:
    """Keeps the newest event in the journal, with the size of the event log before it.

    One entry is enough, because the journal's writer emits each event before its next write.
    """

    def __init__(self, db: Database, events: EventSink) -> None:
        self._db, self._events = db, events
        self._log = events if isinstance(events, EventLog) else None
        self._pending: list[Callable[[], None]] = []

    def put(self, db: sqlite3.Connection, kind: Kind, **fields: Any) -> None:
        """Store an event in the open transaction. `Tables._change` emits it after the commit."""
        if self._log is not None:
            entry = json.dumps([JsonlTail(self._log.path).size(), kind, fields])
            db.execute("INSERT OR REPLACE INTO meta VALUES ('outbox', ?)", (entry,))
        self._pending.append(functools.partial(self._events.emit, kind, **fields))

    def take(self) -> list[Callable[[], None]]:
        """Remove and return the calls that emit the stored events."""
        pending, self._pending = self._pending, []
        return pending

    def recover(self) -> None:
        """Emit the stored event if the previous writer did not.

        An event from before the job's latest start is not emitted: it would count as work of
        this start.
        """
        row = self._db.one("SELECT value FROM meta WHERE key = 'outbox'")
        if row is None or self._log is None:
            return
        offset, kind, fields = json.loads(row[0])
        tail = JsonlTail(self._log.path, offset=offset, parse=read_event)
        if tail.size() < offset:  # the log was replaced
            return
        emitted = (kind, self._log.about["name"])
        later = itertools.chain.from_iterable(tail.blocks())
        if not any(e["kind"] == Kind.RUN or (e["kind"], e["name"]) == emitted for e in later):
            self._log.emit(Kind(kind), late=True, **fields)
