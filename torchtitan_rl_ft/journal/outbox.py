"""A transactional outbox, so that a kill between a journal write and its event loses no event."""

from __future__ import annotations

import functools
import itertools
import json
import sqlite3
from collections.abc import Callable, Sequence
from typing import Any

from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import EventLog, EventSink, Kind, read_event
from torchtitan_rl_ft.base.events.types import TypedEvent, kind_of
from torchtitan_rl_ft.journal.database import Database


class Outbox:
    """Keeps the events of the newest transaction in the journal, with the size of the event log
    before them.

    One entry is enough, because the journal's writer emits these events before its next write.
    """

    def __init__(self, db: Database, events: EventSink) -> None:
        self._db, self._events = db, events
        self._log = events if isinstance(events, EventLog) else None
        self._pending: list[Callable[[], None]] = []

    def put[**P](
        self,
        db: sqlite3.Connection,
        struct: Callable[P, TypedEvent],
        /,
        *_: P.args,
        **fields: P.kwargs,
    ) -> None:
        """Store an event in the open transaction. `Tables._change` emits it after the commit."""
        self.put_all(db, kind_of(struct), [fields])

    def put_all(self, db: sqlite3.Connection, kind: Kind, events: Sequence[dict[str, Any]]) -> None:
        """Like `put`, for the fields of several events of one kind."""
        if self._log is not None:
            entry = json.dumps([JsonlTail(self._log.path).size(), kind, *events])
            db.execute("INSERT OR REPLACE INTO meta VALUES ('outbox', ?)", (entry,))
        self._pending += [functools.partial(self._events.emit, kind, **each) for each in events]

    def take(self) -> list[Callable[[], None]]:
        """Remove and return the calls that emit the stored events."""
        pending, self._pending = self._pending, []
        return pending

    def recover(self) -> None:
        """Emit the stored events that the previous writer did not.

        An event from before the job's latest start is not emitted: it would count as work of
        this start.
        """
        row = self._db.one("SELECT value FROM meta WHERE key = 'outbox'")
        if row is None or self._log is None:
            return
        offset, kind, *missing = json.loads(row[0])
        tail = JsonlTail(self._log.path, offset=offset, parse=read_event)
        if tail.size() < offset:  # the log was replaced
            return
        for later in itertools.chain.from_iterable(tail.blocks()):
            if (later["kind"], later["name"]) == (kind, self._log.about["name"]):
                del missing[:1]
            if later["kind"] == Kind.RUN or not missing:
                return
        for fields in missing:
            self._log.emit(Kind(kind), late=True, **fields)
