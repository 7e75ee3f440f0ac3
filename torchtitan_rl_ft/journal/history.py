"""The journal's commit history: the chain, the plan, and superseded commits."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

import msgspec

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.by_step import ByStep, HistoryIds
from torchtitan_rl_ft.journal.database import Database
from torchtitan_rl_ft.journal.errors import JournalCorrupt, JournalStateError
from torchtitan_rl_ft.journal.protocol import BatchRef
from torchtitan_rl_ft.journal.records import INITIAL, CommitRecord, Share
from torchtitan_rl_ft.journal.registry import Registry

_UNKNOWN = ""
"""The history id and batch digest of the steps before an in-memory journal's first checkpoint."""

_NO_BATCH = BatchRef(0, _UNKNOWN)


@dataclass(frozen=True)
class Commit:
    """A row of the commit history."""

    commit_id: int
    record: CommitRecord
    reporter: str
    adopted: bool
    metrics: dict[str, Any] | None
    superseded: bool
    discarded: bool = False  # its batch will not be trained again


class History(Registry):
    """Appends and supersedes commits; never erases one.

    This class only keeps the chain intact. `protocol.py` decides whether to commit or rewind.
    """

    def __init__(self, db: Database, events: EventSink, wall_s: Callable[[], float]) -> None:
        super().__init__(db, events, wall_s)
        self._base, self._base_batch = INITIAL, _NO_BATCH  # see `begin_after`
        tip = self._number("SELECT coalesce(max(step), 0) FROM commits WHERE superseded_by IS NULL")
        self._chain = ByStep(self._read_history_id, tip)
        self._plan = ByStep(
            self._read_batch, self._number("SELECT coalesce(max(step), 0) FROM plan")
        )
        self._freed_through = int(self._meta("freed_through") or 0)
        self._rewinds = self._number("SELECT count(*) FROM rewinds")

    def _read_history_id(self, step: int) -> str:
        if step <= self._base.step:
            return self._base.history_id if step == self._base.step else _UNKNOWN
        query = "SELECT token FROM commits WHERE superseded_by IS NULL AND step = ?"
        return self._row_of(step, query)[0]

    def _read_batch(self, step: int) -> BatchRef:
        if step <= self._base.step:
            return self._base_batch if step == self._base.step else _NO_BATCH
        query = "SELECT id, digest FROM plan JOIN batches ON id = batch_id WHERE step = ?"
        return BatchRef(*self._row_of(step, query))

    def _row_of(self, step: int, query: str) -> tuple[Any, ...]:
        row = self._db.one(query, step)
        if row is None:
            raise JournalCorrupt(f"{self._db.where}: the history lacks step {step}")
        return row

    def begin_after(self, version: Version, batch: BatchRef | None) -> None:
        """Start an empty journal at `version`, whose last batch was `batch` (None if unknown).

        The steps up to `version` are final. Raises JournalStateError once a batch is sealed.
        """
        with self._change():
            if not self.unwritten:
                raise JournalStateError(f"the journal is already in use at step {self.tip.step}")
            with self._db.write() as db:
                db.execute("DELETE FROM checkpoints")
            self._checkpoints = self._load_checkpoints()
            self._base, self._base_batch = version, batch or _NO_BATCH
            self._chain.reload(version.step)
            self._plan.reload(version.step)
            self._freed_through = version.step

    @property
    def unwritten(self) -> bool:
        """Whether no batch was sealed yet."""
        return self._db.one("SELECT 1 FROM batches LIMIT 1") is None

    @property
    def history_ids(self) -> Sequence[str]:
        """The history ids of the chain, by step. Read-only."""
        return HistoryIds(self._chain)

    @property
    def plan(self) -> ByStep[BatchRef]:
        """The sealed batch of each step, trained steps included. Read-only."""
        return self._plan

    @property
    def tip(self) -> Version:
        return Version(len(self._chain), self.history_ids[-1])

    def on_chain(self, version: Version) -> bool:
        return (
            version.step <= self.tip.step and self.history_ids[version.step] == version.history_id
        )

    def head(self) -> BatchRef | None:
        """The sealed batch to train next."""
        return self._plan.get(len(self._chain) + 1)

    def step_of(self, batch_id: int) -> int | None:
        """The step that a batch is planned for, if that is the tip's or a later one."""
        steps = range(max(1, len(self._chain)), len(self._plan) + 1)
        return next((step for step in steps if self._plan[step].batch_id == batch_id), None)

    @property
    def sealed_ahead(self) -> int:
        """The number of sealed batches that wait to be trained."""
        return len(self._plan) - self.tip.step

    @property
    def freed_through(self) -> int:
        """The last step whose batch is freed. The chain cannot be rewound below it."""
        return self._freed_through

    def commit(
        self,
        record: CommitRecord,
        *,
        reporter: str,
        metrics: Mapping[str, Any] | None,
        adopted: bool = False,
    ) -> None:
        """Append a commit that continues the tip."""
        with self._change():
            ref = BatchRef(record.batch_id, record.digest)
            if record.parent != self.tip or self.head() != ref:
                raise JournalStateError(f"commit of step {record.step} does not continue the tip")
            with self._db.write() as db:
                db.execute(
                    "INSERT INTO commits (step, batch_id, digest, prev_token, token,"
                    " participants, quorum_id, shares, reporter, adopted, metrics,"
                    " committed_wall_s) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                    (
                        record.step,
                        record.batch_id,
                        record.digest,
                        record.prev_token,
                        record.token,
                        record.participants,
                        record.quorum_id,
                        json.dumps(record.shares),
                        reporter,
                        int(adopted),
                        None if metrics is None else json.dumps(dict(metrics)),
                        self._wall_s(),
                    ),
                )
                self._outbox.put(
                    db,
                    ev.Commit,
                    cause="recovered from a lost report" if adopted else None,
                    step=record.step,
                    batch=record.batch_id,
                    token=record.token,
                    participants=record.participants,
                    quorum_id=record.quorum_id,
                    shares=cast(Any, record.shares),  # readers decode only the names
                    reporter=reporter,
                )
            self._chain.append(record.token)

    def confirm(
        self, record: CommitRecord, *, reporter: str, metrics: Mapping[str, Any] | None
    ) -> None:
        """Record another group's report of a commit, and its metrics if the commit has none."""
        row = self._db.one(
            "SELECT id, metrics FROM commits WHERE superseded_by IS NULL AND step = ?", record.step
        )
        if row is None:
            raise JournalStateError(f"step {record.step} is not committed")
        with self._change():
            if row[1] is None and metrics is not None:
                with self._db.write() as db:
                    text = json.dumps(dict(metrics))
                    db.execute("UPDATE commits SET metrics = ? WHERE id = ?", (text, row[0]))
            ev.emit(
                self._events, ev.Confirm, step=record.step, token=record.token, reporter=reporter
            )

    def rewind(self, to_step: int, *, reason: str, member: str) -> None:
        """Supersede the commits after `to_step`. Their rows and the plan stay."""
        with self._change():
            from_step = self.tip.step
            if not self._freed_through <= to_step < from_step:
                raise JournalStateError(f"cannot rewind from step {from_step} to {to_step}")
            with self._db.write() as db:
                self._supersede(db, to_step, reason, member)
            self._chain.reload(to_step)
            self._rewinds += 1

    def _supersede(self, db: sqlite3.Connection, to_step: int, reason: str, member: str) -> None:
        from_step = self.tip.step
        rewind_id = db.execute(
            "INSERT INTO rewinds (from_step, to_step, reason, member, at_wall_s)"
            " VALUES (?, ?, ?, ?, ?)",
            (from_step, to_step, reason, member, self._wall_s()),
        ).lastrowid
        db.execute(
            "UPDATE commits SET superseded_by = ? WHERE superseded_by IS NULL AND step > ?",
            (rewind_id, to_step),
        )
        self._outbox.put(
            db,
            ev.Supersede,
            cause=reason,
            step=to_step,
            from_step=from_step,
            to_step=to_step,
        )

    @property
    def known_history(self) -> bool:
        return self.tip.step > 0 or self._db.one("SELECT 1 FROM commits LIMIT 1") is not None

    @property
    def rewinds(self) -> int:
        """How often the chain was rewound."""
        return self._rewinds

    def rollbacks(self) -> int:
        """How many of the rewinds `torchtitan rollback` made."""
        return len(self._db.all("SELECT id FROM rewinds WHERE member = ?", ev.ROLLBACK))

    def last_commit_id(self) -> int:
        return self._number("SELECT coalesce(max(id), 0) FROM commits")

    def commits_after(self, commit_id: int, limit: int = -1) -> list[Commit]:
        """The commits with a higher id, superseded ones included, oldest first."""
        rows = self._db.all(
            "SELECT id, step, batch_id, digest, prev_token, token, participants, quorum_id,"
            " shares, reporter, adopted, metrics, superseded_by,"
            " (SELECT state FROM batches b WHERE b.id = batch_id) FROM commits WHERE id > ?"
            " ORDER BY id LIMIT ?",
            commit_id,
            limit,
        )
        return [
            Commit(
                row[0],
                CommitRecord(*row[1:8], shares=msgspec.json.decode(row[8], type=tuple[Share, ...])),
                row[9],
                bool(row[10]),
                None if row[11] is None else json.loads(row[11]),
                row[12] is not None,
                row[13] == "dropped",
            )
            for row in rows
        ]
