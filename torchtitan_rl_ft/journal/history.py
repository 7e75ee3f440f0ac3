"""The journal's commit history: the chain, the plan, and superseded commits."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.journal.database import Database
from torchtitan_rl_ft.journal.errors import JournalCorrupt, JournalStateError
from torchtitan_rl_ft.journal.protocol import BatchRef
from torchtitan_rl_ft.journal.records import GENESIS, CommitRecord, Share
from torchtitan_rl_ft.journal.registry import Registry
from torchtitan_rl_ft.version import Version

_UNKNOWN = ""
"""The history id and batch digest of the steps before an in-memory journal's first checkpoint."""


@dataclass(frozen=True)
class Commit:
    """A row of the commit history."""

    commit_id: int
    record: CommitRecord
    reporter: str
    adopted: bool
    metrics: dict[str, Any] | None
    superseded: bool


class History(Registry):
    """Appends and supersedes commits; never erases one.

    This class only keeps the chain intact. `protocol.py` decides whether to commit or rewind.
    """

    def __init__(self, db: Database, events: EventSink, wall_s: Callable[[], float]) -> None:
        super().__init__(db, events, wall_s)
        self._base_batch_id = 0  # the last batch before `begin_after`
        self._load()

    def _load(self) -> None:
        """Copy the chain and the plan into memory, where every request reads them.

        Both grow with the run, by about 370 bytes a step. They are not trimmed: a late report or an
        old checkpoint is judged by the history id of its step, however old that is.
        """
        self._history_ids = [GENESIS]
        for step, token in self._db.all(
            "SELECT step, token FROM commits WHERE superseded_by IS NULL ORDER BY step"
        ):
            if step != len(self._history_ids):
                raise JournalCorrupt(
                    f"{self._db.where}: the history lacks step {len(self._history_ids)}"
                )
            self._history_ids.append(token)
        self._plan = {
            step: BatchRef(batch_id, digest_)
            for step, batch_id, digest_ in self._db.all(
                "SELECT step, batch_id, digest FROM plan JOIN batches ON batches.id = batch_id"
                " ORDER BY step"
            )
        }
        self._freed_through = int(self._meta("freed_through") or 0)

    def begin_after(self, state: Version, batch: BatchRef | None) -> None:
        """Start an empty journal at `state`, whose last batch was `batch` (None if unknown).

        The steps up to `state` are final. Raises JournalStateError once a batch is sealed.
        """
        with self._change():
            if not self.unwritten:
                raise JournalStateError(f"the journal is already in use at step {self.tip.step}")
            with self._db.write() as db:
                db.execute("DELETE FROM checkpoints")
            self._checkpoints = self._load_checkpoints()
            nothing = BatchRef(0, _UNKNOWN)
            last = nothing if batch is None else batch
            self._base_batch_id = last.batch_id
            self._history_ids = [GENESIS, *[_UNKNOWN] * state.step]
            self._history_ids[state.step] = state.history_id
            self._plan = {step: nothing for step in range(1, state.step)}
            if not state.fresh:
                self._plan[state.step] = last
            self._freed_through = state.step

    @property
    def unwritten(self) -> bool:
        """Whether no batch was sealed yet."""
        return self._db.one("SELECT 1 FROM batches LIMIT 1") is None

    @property
    def tokens(self) -> Sequence[str]:
        """The history ids of the chain, by step. Read-only."""
        return self._history_ids

    @property
    def plan(self) -> Mapping[int, BatchRef]:
        """The sealed batch of each step, trained steps included. Read-only."""
        return self._plan

    @property
    def tip(self) -> Version:
        return Version(len(self._history_ids) - 1, self._history_ids[-1])

    def on_chain(self, version: Version) -> bool:
        return version.step <= self.tip.step and self.tokens[version.step] == version.history_id

    def head(self) -> BatchRef | None:
        """The sealed batch to train next."""
        return self._plan.get(len(self._history_ids))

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
                    Kind.COMMIT,
                    cause="recovered from a lost report" if adopted else None,
                    step=record.step,
                    batch=record.batch_id,
                    token=record.token,
                    participants=record.participants,
                    quorum_id=record.quorum_id,
                    shares=record.shares,
                    reporter=reporter,
                )
            self._history_ids.append(record.token)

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
            self._events.emit(Kind.CONFIRM, step=record.step, token=record.token, reporter=reporter)

    def rewind(self, to_step: int, *, reason: str, member: str) -> None:
        """Supersede the commits after `to_step`. Their rows and the plan stay."""
        with self._change():
            from_step = self.tip.step
            if not self._freed_through <= to_step < from_step:
                raise JournalStateError(f"cannot rewind from step {from_step} to {to_step}")
            with self._db.write() as db:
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
                    Kind.SUPERSEDE,
                    cause=reason,
                    step=to_step,
                    from_step=from_step,
                    to_step=to_step,
                )
            del self._history_ids[to_step + 1 :]

    @property
    def known_history(self) -> bool:
        return self.tip.step > 0 or self._db.one("SELECT 1 FROM commits LIMIT 1") is not None

    @property
    def rewinds(self) -> int:
        """How often the chain was rewound."""
        return self._number("SELECT count(*) FROM rewinds")

    def last_commit_id(self) -> int:
        return self._number("SELECT coalesce(max(id), 0) FROM commits")

    def commits_after(self, commit_id: int) -> list[Commit]:
        """All commits with a higher id, superseded ones included, oldest first."""
        rows = self._db.all(
            "SELECT id, step, batch_id, digest, prev_token, token, participants, quorum_id,"
            " shares, reporter, adopted, metrics, superseded_by FROM commits WHERE id > ?"
            " ORDER BY id",
            commit_id,
        )
        return [
            Commit(
                row[0],
                CommitRecord(*row[1:8], shares=msgspec.json.decode(row[8], type=tuple[Share, ...])),
                row[9],
                bool(row[10]),
                None if row[11] is None else json.loads(row[11]),
                row[12] is not None,
            )
            for row in rows
        ]

    def free_through(self, step: int) -> int:
        """Delete the payloads of the batches up to `step`, which a durable checkpoint covers, and
        return their number. The history up to `step` becomes final.

        The tip's batch is kept until a later call, because `decide_next` names it when all members
        at the tip are dead.
        """
        with self._mutex:
            step = min(step, self.tip.step)
            if step <= self._freed_through:
                return 0
            covered = min(step, self.tip.step - 1)
            last = self._plan[covered].batch_id if covered else 0
            with self._db.write() as db:
                freed = db.execute(
                    "UPDATE batches SET payload = NULL WHERE id <= ? AND payload IS NOT NULL",
                    (last,),
                ).rowcount
                db.execute("INSERT OR REPLACE INTO meta VALUES ('freed_through', ?)", (str(step),))
            self._freed_through = step
            self._db.reclaim()
        return freed
