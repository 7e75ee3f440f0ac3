"""The journal, which durably stores a run's prompt groups, sealed batches and commit history.

Rollout records each prompt group here as it advances, so that a restart loses no finished sample. A
group is always in exactly one state:

* *pending*: Its prompt is issued, but its samples are not finished.
* *accepted*: Its samples and rewards are stored.
* *sealed*: It is part of the batch of some step.
* *trained*: The ledger has committed that step.
* *dropped*: It will not be trained, for a stored reason.

The base classes of `Journal` hold the other tables, such as the commits in `history.py`. Data is
stored as JSON and safetensors, never as a pickle.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import secrets
import shutil
import sqlite3
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import msgspec
import numpy as np
from safetensors.numpy import load, save

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink, Kind
from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.base.stored_run import DRAWN, LAST_ORDER, POSITION
from torchtitan_rl_ft.journal import drop_kinds
from torchtitan_rl_ft.journal.audit import Audit, audit_rows, group_counts
from torchtitan_rl_ft.journal.batch_files import FOLDER_NAME, BatchFiles
from torchtitan_rl_ft.journal.batch_records import RECORD_KEYS, Place
from torchtitan_rl_ft.journal.by_step import RECENT_STEPS
from torchtitan_rl_ft.journal.database import FILE_NAME, Database
from torchtitan_rl_ft.journal.discarding import (
    REISSUED,
    Position,
    keep_marks,
    later_groups,
    make_pending,
    mark_drawn,
)
from torchtitan_rl_ft.journal.engine_records import EngineRecords
from torchtitan_rl_ft.journal.episode_turns import TurnTable
from torchtitan_rl_ft.journal.errors import JournalCorrupt, JournalStateError, JournalWriteError
from torchtitan_rl_ft.journal.history import History
from torchtitan_rl_ft.journal.owner import OwnerLock
from torchtitan_rl_ft.journal.partials import Partials, forget
from torchtitan_rl_ft.journal.protocol import BatchRef
from torchtitan_rl_ft.journal.read_only import Rows
from torchtitan_rl_ft.journal.record_files import ACCEPTED, RecordFiles
from torchtitan_rl_ft.journal.records import BatchCorrupt, SealedBatch, StreamedBatch
from torchtitan_rl_ft.journal.sweeper import Sweeper


@dataclass(frozen=True)
class NewGroup:
    """A prompt to record with `Journal.issue`. `prompt` must be serializable as JSON. `key`, such
    as "epoch:index", must be unique in the run."""

    prompt: Any
    key: str | None = None


@dataclass(frozen=True)
class PromptGroup:
    """A prompt group as the journal returns it. `samples` is empty until the group is accepted."""

    group_id: int
    key: str | None
    prompt: Any
    samples: dict[str, np.ndarray] = field(default_factory=dict)
    meta: dict[str, Any] = field(default_factory=dict)
    min_version: int | None = None
    max_version: int | None = None


@dataclass(frozen=True)
class FinishedGroup:
    """A prompt group with its finished samples, for `Journal.accept_all`.

    If `event_data` is given, the journal emits an ACCEPT event that carries it.
    """

    group_id: int
    samples: Mapping[str, np.ndarray]
    meta: Mapping[str, Any] | None = None
    min_version: int | None = None
    max_version: int | None = None
    event_data: Mapping[str, Any] | None = None


@dataclass(frozen=True)
class SealedInfo:
    """Describes a batch that was just sealed. `step` is the step that will train it."""

    batch_id: int
    step: int
    digest: str
    samples: int
    tokens: int

    @property
    def ref(self) -> BatchRef:
        return BatchRef(self.batch_id, self.digest)


@dataclass(frozen=True)
class WrittenBatch:
    """A batch whose file is written, but which the database does not list yet.

    `Journal.write_batch` returns it, and `seal` or `import_batch` takes it. `drops` counts, by
    kind, the dropped prompt groups that this batch's `meta` reports.
    """

    ref: BatchRef
    meta: dict[str, Any]
    samples: int
    tokens: int
    group_ids: frozenset[int]
    drops: Counter[str]


@dataclass(frozen=True)
class Discarded:
    """The result of `Journal.discard_after`: the ids of the dropped batches, and of the prompt
    groups that are pending again."""

    batches: list[int]
    groups: list[int]


class Journal(History, Partials, TurnTable, EngineRecords):
    """Stores a run's prompt groups, batches and commits. Create it with `Journal.open`; only one
    process can write to a journal at a time.

    Each change is one durable transaction, and its event is emitted after the transaction. Methods
    raise JournalWriteError, JournalFenced, JournalCorrupt and JournalStateError.
    """

    in_memory = False

    def __init__(
        self,
        db: Database,
        files: BatchFiles,
        lock: OwnerLock,
        events: EventSink,
        wall_s: Callable[[], float],
    ) -> None:
        self._owner_lock = lock
        self.owner = db.take_over()
        super().__init__(db, events, wall_s)
        self.uuid = self._meta("uuid") or self._create_uuid()
        self._files = files
        self.record_files = RecordFiles(files.folder, files.durable)
        self.sweeper = Sweeper(db, files, self.record_files)
        # All batches up to this id are freed: a checkpoint covers them, and their files can go.
        self._freed_batch = int(self._meta("freed_batch") or 0)
        self._tidy_files()

    def _tidy_files(self) -> None:
        """Remove the batch files that the database does not need, and give each batch that is
        inside the database a file."""
        rows = self._db.all(
            "SELECT id, digest, length(payload) FROM batches WHERE id > ? ORDER BY id DESC",
            self._freed_batch,
        )
        needed = {self._files.path(BatchRef(*row[:2])) for row in rows}
        # Another process that is reading the journal may not see yet that a batch is freed, so the
        # files of freed batches stay while there is such a reader.
        first_removable = self._freed_batch + 1 if self._db.has_readers() else 0
        self._files.remove(
            lambda batch_id, path: batch_id >= first_removable and path not in needed
        )
        self._tidy_records()
        for batch_id, digest, payload_bytes in rows:
            if payload_bytes:
                from_upgrade("journal:move_batch")(self._db, self._files, batch_id, digest)

    def _tidy_records(self) -> None:
        """Remove the records that no group needs. No group may be under way."""
        if not self._db.has_readers():
            query = "SELECT id FROM groups WHERE state = 'accepted' OR batch_id > ?"
            self.sweeper.remove_records(self._freed_batch)
            self.record_files.remove(
                ACCEPTED,
                lambda ids: {*ids} - {i for (i,) in self._db.all(query, self._freed_batch)},
            )

    def _create_uuid(self) -> str:
        name = secrets.token_hex(8)
        with self._db.write() as db:
            db.execute("INSERT INTO meta VALUES ('uuid', ?)", (name,))
        return name

    @classmethod
    def open(
        cls,
        folder: Path,
        *,
        events: EventSink,
        durable: bool = True,
        exclusive: bool = False,
        wall_s: Callable[[], float] = time.time,
    ) -> Self:
        """Open or create the journal in `folder` (RUN/journal).

        Args:
            folder: The journal's folder.
            events: Receives the event of each change.
            durable: If False (`rollout.journal = false`), the journal starts empty, and ends with
                the process.
            exclusive: Set it if other hosts can see the folder. SQLite then locks the database for
                this process alone.
            wall_s: The clock of the stored timestamps.

        Raises:
            JournalBusy: If another live job owns the folder.
            JournalCorrupt: If the journal is damaged.
            JournalWriteError: If the folder cannot be written.
        """
        files = BatchFiles(folder / (FOLDER_NAME if durable else "scratch-batches"), durable)
        try:
            files.folder.mkdir(parents=True, exist_ok=True)
        except OSError as e:
            raise JournalWriteError(f"cannot create {folder}: {e.strerror}") from e
        with contextlib.ExitStack() as on_error:
            lock = OwnerLock(folder)
            on_error.callback(lock.release)
            db = Database(folder / FILE_NAME if durable else None, exclusive=exclusive)
            on_error.callback(db.close)
            journal = cls(db, files, lock, events, wall_s)
            journal.in_memory = not durable
            journal._outbox.recover()
            on_error.pop_all()
        return journal

    def close(self) -> None:
        """Close the database, and let another process open the journal."""
        self.sweeper.close()
        self._db.close()
        if self.in_memory:
            shutil.rmtree(self._files.folder, ignore_errors=True)
        self._owner_lock.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # Prompt groups --------------------------------------------------------------------------

    def issue(self, groups: Sequence[NewGroup], cursor: Any) -> list[int]:
        """Record prompts as pending groups, and return the groups' ids in order. `cursor` is the
        data source's position after these prompts, as JSON, and is stored in the same transaction.
        """
        now = self._wall_s()
        with self._change(), self._db.write() as db:
            ids = [_insert_group(db, g, now) for g in groups]
            _save_cursor(db, cursor)
        return ids

    def cursor(self) -> Any | None:
        """Return the data source's last recorded position, or None before the first `issue`."""
        row = self._db.one("SELECT cursor FROM source")
        return None if row is None else json.loads(row[0])

    def pending(self) -> list[PromptGroup]:
        """Return the groups that are issued, but have no finished samples yet. A restarted rollout
        role begins with them."""
        rows = self._db.all(
            "SELECT id, key, prompt FROM groups WHERE state = 'pending' ORDER BY id"
        )
        return [PromptGroup(i, key, json.loads(prompt)) for i, key, prompt in rows]

    def accept(
        self,
        group_id: int,
        samples: Mapping[str, np.ndarray],
        *,
        meta: Mapping[str, Any] | None = None,
        min_version: int | None = None,
        max_version: int | None = None,
        cursor: Any | None = None,
        event_data: Mapping[str, Any] | None = None,
    ) -> None:
        """Store the finished samples of a pending group, which makes it ready for a batch. If
        `cursor` is given, store that position of the data source too. If `event_data` is given,
        emit an ACCEPT event that carries it."""
        group = FinishedGroup(group_id, samples, meta, min_version, max_version, event_data)
        self.accept_all([group], cursor=cursor)

    def accept_all(self, groups: Sequence[FinishedGroup], *, cursor: Any | None = None) -> None:
        """Store the finished samples of several pending groups in one transaction; see `accept`."""
        events = [
            {"version": g.min_version, "group": g.group_id, **g.event_data}
            for g in groups
            if g.event_data is not None
        ]
        with self._change(), self._db.write() as db:
            for group in groups:
                _accept_group(db, group, self._wall_s())
            if cursor is not None:
                _save_cursor(db, cursor)
            if events:
                self._outbox.put_all(db, Kind.ACCEPT, events)
        if any(RECORD_KEYS in (group.meta or ()) for group in groups):
            self.sweeper.start_on_partials()

    def accepted(self, limit: int | None = None) -> list[PromptGroup]:
        """Return the accepted groups, which are in no batch yet, with their samples and oldest
        first."""
        ids = "SELECT id FROM groups WHERE state = 'accepted' ORDER BY id LIMIT ?"
        row = "SELECT key, prompt, samples, meta, min_version, max_version FROM groups WHERE id = ?"
        # Read and decode one row at a time. A single query would hold all samples in memory twice,
        # as bytes and as arrays.
        with self._mutex:
            return [
                PromptGroup(i, key, json.loads(prompt), load(samples), json.loads(meta), low, high)
                for (i,) in self._db.all(ids, -1 if limit is None else limit)
                for key, prompt, samples, meta, low, high in self._db.all(row, i)
            ]

    def drop(
        self, group_id: int, reason: str, meta: Mapping[str, Any] | None = None, **event_data: Any
    ) -> None:
        """Drop a pending or accepted group permanently."""
        if not reason:
            raise JournalStateError(f"group {group_id}: a drop needs a reason")
        with self._change(), self._db.write() as db:
            self._drop(db, group_id, reason, **event_data)
            if meta:
                db.execute("UPDATE groups SET meta = ? WHERE id = ?", (json.dumps(meta), group_id))

    def reissue(self, group_id: int, reason: str) -> PromptGroup:
        """Drop a pending or accepted group, and issue its prompt again as a new group, in one
        transaction. Return the new group."""
        with self._change(), self._db.write() as db:
            self._drop(db, group_id, reason)
            return _issue_again(db, group_id, self._wall_s())

    def start_over(self, group_ids: Sequence[int]) -> None:
        """Make groups that are in no batch pending again. They keep their ids, and lose their
        samples."""
        with self._change(), self._db.write() as db:
            for group_id in group_ids:
                _require(db, group_id, "pending", "accepted", "dropped")
            make_pending(db, group_ids, self._wall_s())
            self._unreport_drops(db, [])

    def _drop(self, db: sqlite3.Connection, group_id: int, reason: str, **data: Any) -> None:
        _require(db, group_id, "pending", "accepted")
        db.execute(
            "UPDATE groups SET state = 'dropped', reason = ?, samples = NULL,"
            " changed_wall_s = ? WHERE id = ?",
            (reason, self._wall_s(), group_id),
        )
        forget(db, group_id)
        drop_kinds.count(db, reason, 1)
        self._outbox.put(
            db, ev.Drop, cause=reason, group=group_id, drop_kind=drop_kinds.kind(reason), **data
        )

    # Batches --------------------------------------------------------------------------------

    def next_batch_id(self) -> int:
        last = self._number("SELECT coalesce(max(id), 0) FROM batches")
        return max(last, self._base_batch.batch_id) + 1

    def write_batch(self, batch: StreamedBatch, imported_id: int | None = None) -> WrittenBatch:
        """Write the file of the next batch, and return what `seal` or `import_batch` needs to add
        it to the journal.

        This is the slow part of sealing. It can run in a thread, and holds no lock while it writes.
        A batch from another journal keeps its id, `imported_id`. A new batch gets the next id, and
        its `meta` records how many prompt groups were dropped since the previous batch.
        """
        batch_id = imported_id
        drops = Counter[str]()
        if batch_id is None:
            with self._mutex:
                batch_id = self.next_batch_id()
                drops = drop_kinds.by_kind(self._dropped()) - self._dropped_told()
            by_kind = {drop_kinds.PREFIX + kind: drops[kind] for kind in drop_kinds.KINDS}
            meta = {"dropped_groups": drops.total()} | by_kind | batch.meta
            batch = dataclasses.replace(batch, meta=meta)
        ref = patiently(
            self._files.folder, lambda: self._files.write(batch_id, batch.chunks(batch_id))
        )
        groups = frozenset(i for part in batch.parts("group_ids") for i in np.unique(part).tolist())
        samples, tokens = batch.sizes["prompt_lens"], batch.sizes["tokens"]
        return WrittenBatch(ref, batch.meta, samples, tokens, groups, drops)

    def seal(
        self,
        batch: SealedBatch | WrittenBatch,
        group_ids: Sequence[int],
        *,
        cursor: Any | None = None,
    ) -> SealedInfo:
        """Store `batch` as the batch of the first step that has none, and mark its groups as
        sealed.

        The journal assigns `batch_id`. It also adds to `meta` the number of groups dropped since
        the previous batch, unless `meta` already has these keys.
        """
        with self._change():
            if isinstance(batch, SealedBatch):
                batch = self.write_batch(batch.streamed())
            if batch.group_ids != set(group_ids):
                raise JournalStateError("the batch's samples do not match the given prompt groups")
            now = self._wall_s()
            with self._db.write() as db:
                for group_id in group_ids:
                    _require(db, group_id, "accepted")
                info = self._insert_batch(db, batch, now)
                db.executemany(
                    "UPDATE groups SET state = 'sealed', batch_id = ?, samples = NULL,"
                    " changed_wall_s = ? WHERE id = ?",
                    [(info.batch_id, now, g) for g in group_ids],
                )
                told = json.dumps(self._dropped_told() + batch.drops)
                db.execute("INSERT OR REPLACE INTO meta VALUES ('dropped_told', ?)", (told,))
                if cursor is not None:
                    _save_cursor(db, cursor)
                mark_drawn(db, info.batch_id)
                self._seal_event(db, info, group_ids)
            self._plan.append(info.ref)
        return info

    def _dropped(self) -> list[tuple[str, int]]:
        """Return each reason for which prompt groups were dropped, with the number of those
        groups."""
        return self._db.all("SELECT reason, groups FROM drops WHERE groups > 0")

    def _dropped_told(self) -> Counter[str]:
        """Return how many dropped groups of each kind the `meta` of earlier batches has reported.

        The next batch reports the rest, so that each drop appears in the metrics once.
        """
        told = json.loads(self._meta("dropped_told") or "{}")
        if isinstance(told, int):
            return from_upgrade("journal:drops_by_kind")(self._db, told)
        return Counter(told)

    def _unreport_drops(self, db: sqlite3.Connection, batch_ids: Sequence[int]) -> None:
        """Lower the counts of drops that batches have reported (`_dropped_told`), after batches are
        discarded, or drops are undone.

        The drops that the batches `batch_ids` reported count as unreported again, so that the next
        batch reports them. A group that is no longer dropped is not counted at all.
        """
        told = self._dropped_told()
        for batch_id in batch_ids:
            meta, _, _ = self.batch_info(batch_id)
            told -= Counter({k: meta.get(drop_kinds.PREFIX + k, 0) for k in drop_kinds.KINDS})
        told &= drop_kinds.by_kind(self._dropped())
        db.execute("INSERT OR REPLACE INTO meta VALUES ('dropped_told', ?)", (json.dumps(told),))

    def import_batch(
        self, batch: SealedBatch | WrittenBatch, prompts: Mapping[int, Any]
    ) -> SealedInfo:
        """Make a batch from another journal the batch of the first step that has none.

        A job that trains from a dump calls this. The batch keeps its bytes and its ids. `prompts`
        has the JSON prompt of each of its groups, by group id.

        Raises JournalStateError if batches arrive out of order, or a group is in an earlier batch.
        """
        with self._change():
            if isinstance(batch, SealedBatch):
                batch = self.write_batch(batch.streamed(), batch.batch_id)
            now = self._wall_s()
            rows = [(i, json.dumps(p), batch.ref.batch_id, now, now) for i, p in prompts.items()]
            with self._db.write() as db:
                info = self._insert_batch(db, batch, now)
                for row in rows:
                    if db.execute("SELECT 1 FROM groups WHERE id = ?", row[:1]).fetchone():
                        raise JournalStateError(f"prompt group {row[0]} is in an earlier batch")
                    db.execute(
                        "INSERT INTO groups (id, prompt, state, batch_id, issued_wall_s,"
                        " changed_wall_s) VALUES (?, ?, 'sealed', ?, ?, ?)",
                        row,
                    )
                self._seal_event(db, info, list(prompts))
            self._plan.append(info.ref)
        return info

    def _insert_batch(
        self, db: sqlite3.Connection, batch: WrittenBatch, now_wall_s: float
    ) -> SealedInfo:
        batch_id = batch.ref.batch_id
        digest = batch.ref.digest
        step = len(self._plan) + 1
        if batch_id < self.next_batch_id():
            raise JournalStateError(f"batch {batch_id} is out of order: its id is not the highest")
        db.execute(
            "INSERT INTO batches (id, state, digest, meta, samples, tokens, sealed_wall_s)"
            " VALUES (?, 'sealed', ?, ?, ?, ?, ?)",
            (batch_id, digest, json.dumps(batch.meta), batch.samples, batch.tokens, now_wall_s),
        )
        db.execute("INSERT INTO plan VALUES (?, ?)", (step, batch_id))
        # Prefer the count in `meta`, in which an episode with several token sequences is one
        # sample. `batch.samples` counts each sequence.
        samples = batch.meta.get("samples", batch.samples)
        return SealedInfo(batch_id, step, digest, samples, batch.tokens)

    def _seal_event(
        self, db: sqlite3.Connection, info: SealedInfo, group_ids: Sequence[int]
    ) -> None:
        self._outbox.put(
            db,
            ev.Seal,
            step=info.step,
            batch=info.batch_id,
            digest=info.digest,
            samples=info.samples,
            tokens=info.tokens,
            groups=list(group_ids),
        )

    def drop_batch(self, batch_id: int, reason: str) -> None:
        """Drop an uncommitted batch and its groups permanently, and move each later batch one step
        earlier.

        The dropped groups that this batch's `meta` reported are reported again by the next batch
        that is sealed.
        """
        with self._change():
            step = self.step_of(batch_id)
            if step is None or step <= self.tip.step:
                raise JournalStateError(f"batch {batch_id} is not waiting to be trained")
            now = self._wall_s()
            with self._db.write() as db:
                self._unreport_drops(db, [batch_id])
                db.execute(
                    "UPDATE batches SET state = 'dropped', reason = ? WHERE id = ?",
                    (reason, batch_id),
                )
                groups = db.execute(
                    "UPDATE groups SET state = 'dropped', reason = ?, changed_wall_s = ?"
                    " WHERE batch_id = ? RETURNING id",
                    (reason, now, batch_id),
                ).fetchall()
                db.execute("DELETE FROM plan WHERE step = ?", (step,))
                # Renumber through negative steps, because a direct UPDATE could give two rows the
                # same primary key for a moment.
                db.execute("UPDATE plan SET step = 1 - step WHERE step > ?", (step,))
                db.execute("UPDATE plan SET step = -step WHERE step < 0")
                ids = [g for (g,) in groups]
                drop_kinds.count(db, reason, len(ids))
                self._outbox.put(
                    db,
                    ev.Drop,
                    cause=reason,
                    step=step,
                    batch=batch_id,
                    groups=ids,
                    drop_kind=drop_kinds.kind(reason),
                )
            self._plan.reload(len(self._plan) - 1)

    def discard_after(
        self, step: int, *, reason: str, member: str, stopped: bool = False
    ) -> Discarded:
        """Go back to the moment when the batch of `step` was sealed, so that the later prompts are
        generated again, in the same order.

        A rollback calls this, and so does rollout after a wrong engine or a changed reward. Later
        commits are superseded, and later batches are dropped. Their groups become pending again,
        and so do the groups that are in no batch yet, or were dropped since that moment.

        Args:
            step: The last step to keep.
            reason: Why the journal goes back. The commit history and the event record it.
            member: Names the caller in the commit history.
            stopped: Set it if no sample is under way. The data source's position then goes back
                instead, so that the source renders the prompts again. `step` can then lie before
                `freed_through`, if it is 0 or `keeps_position(step)` is true.

        Raises:
            JournalStateError: If the journal cannot go back to `step`.
        """
        with self._change():
            freed = step < self._freed_through
            rewinds = step < self.tip.step
            reachable = True
            if freed:
                reachable = stopped and (step == 0 or self.keeps_position(step))
            if not 0 <= step <= len(self._plan) or not reachable:
                raise JournalStateError(f"cannot go back from step {self.tip.step} to {step}")
            now = self._wall_s()
            with self._db.write() as db:
                if rewinds:
                    self._supersede(db, step, reason, member)
                query = "DELETE FROM plan WHERE step > ? RETURNING batch_id"
                batches = sorted(batch_id for (batch_id,) in db.execute(query, (step,)))
                db.executemany(
                    "UPDATE batches SET state = 'dropped', reason = ? WHERE id = ?",
                    [(reason, batch_id) for batch_id in batches],
                )
                last = self._batch_id(step)
                if stopped:
                    groups = Position.after(db, last).restore(db, now)
                    db.execute("DELETE FROM members")
                else:
                    groups = later_groups(db, last)
                    make_pending(db, groups, now)
                if freed:
                    db.execute("UPDATE meta SET value = ? WHERE key = 'freed_through'", (step,))
                self._unreport_drops(db, batches)
                db.execute("DELETE FROM checkpoints WHERE step > ?", (step,))
                for kind in (DRAWN, POSITION):
                    keep_marks(db, kind, last=last)
                self._outbox.put(db, ev.Discard, cause=reason, step=step, batches=len(batches))
            self._chain.reload(min(step, self.tip.step))
            self._plan.reload(step)
            if rewinds:
                self._rewinds += 1
            self._freed_through = min(step, self._freed_through)
            self._checkpoints = self._load_checkpoints()
            # While the job runs, the files stay, because a trainer may still ask for one.
            if stopped:
                self._files.remove(lambda batch_id, _: batch_id > last)
                self._tidy_records()
        return Discarded(batches, groups)

    @property
    def last_order(self) -> int:
        """The number of the last order to discard samples that has been carried out, or 0."""
        return self._number(LAST_ORDER)

    def finish_order(self, number: int) -> None:
        with self._db.write() as db:
            db.execute("INSERT OR REPLACE INTO meta VALUES ('last_order', ?)", (number,))

    def keeps_position(self, step: int) -> bool:
        """Return whether `keep_position` has stored the data position after `step`."""
        return self._meta(f"{POSITION}{self._batch_id(step)}") is not None

    def keep_position(self, step: int) -> None:
        """Store the data position after `step`, so that a rollback can return to that step even
        after later batches are freed.

        This does nothing if the position is stored already, or if later batches are freed already.
        """
        with self._mutex:
            key = f"{POSITION}{self._batch_id(step)}"
            if step >= self._freed_through and self._meta(key) is None:
                with self._db.write() as db:
                    position = msgspec.json.encode(Position.after(db, self._batch_id(step)))
                    db.execute("INSERT INTO meta VALUES (?, ?)", (key, position.decode()))

    def _batch_id(self, step: int) -> int:
        return self._plan[step].batch_id if step > 0 else 0

    def free_through(self, step: int) -> int:
        """Free the batches up to `step`, which a durable checkpoint covers, and return how many
        were freed.

        The history can no longer be rewound to before `step`. `sweeper` deletes the batches' files
        in the background. The batch of the newest commit is kept until a later call, because
        `protocol.decide_next` hands that batch out when all trainer groups with that commit's
        weights are dead.
        """

        def batch_id(kept_steps: int) -> int:
            return self._batch_id(min(step, self.tip.step - kept_steps))

        with self._mutex:
            step = min(step, self.tip.step)
            if step <= self._freed_through:
                return 0
            freed_batch = max(self._freed_batch, batch_id(kept_steps=1))
            with self._db.write() as db:
                query = "SELECT count(*) FROM batches WHERE id > ? AND id <= ?"
                (freed,) = db.execute(query, (self._freed_batch, freed_batch)).fetchone()
                db.execute(
                    "INSERT OR REPLACE INTO meta VALUES ('freed_through', ?), ('freed_batch', ?)",
                    (step, freed_batch),
                )
                keep_marks(db, DRAWN, first=self._batch_id(step))
            self._freed_through = step
            self._freed_batch = freed_batch
            self.sweeper.start(freed_batch, batch_id(RECENT_STEPS))
        return freed

    def batch_file(self, batch_id: int) -> Path:
        """Return the path of a sealed batch's file, verified against its digest. Any thread may
        call this.

        Raises:
            JournalStateError: If the batch is unknown or freed.
            JournalCorrupt: If its file is missing or damaged.
        """
        return self._unless_freed(batch_id, self._files.verified)

    def batch_bytes(self, batch_id: int) -> bytes:
        """Return the bytes of a sealed batch, verified against its digest. Raises the same errors
        as `batch_file`."""
        return self._unless_freed(batch_id, self._files.read)

    def batch_records(self, batch_id: int, places: Sequence[Place]) -> memoryview:
        """Return the bytes of some of a sealed batch's records. Any thread may call this. Raises
        the same errors as `batch_file`."""
        try:
            return self._unless_freed(batch_id, lambda _: self.record_files.read(places))
        except JournalCorrupt as e:
            if self.step_of(batch_id) is None:  # the files of dropped groups may be gone
                raise JournalStateError(f"batch {batch_id} is dropped") from e
            raise

    def _unless_freed[T](self, batch_id: int, read: Callable[[BatchRef], T]) -> T:
        row = self._db.one("SELECT id, digest FROM batches WHERE id = ?", batch_id)
        if row is None:
            raise JournalStateError(f"there is no batch {batch_id}")
        try:
            if batch_id > self._freed_batch:
                return patiently(self._files.folder, lambda: read(BatchRef(*row)))
        except JournalCorrupt:
            # A missing file is no damage if another thread freed the batch during the read.
            if batch_id > self._freed_batch:
                raise
        raise JournalStateError(f"batch {batch_id} is freed: a durable checkpoint covers it")

    def batch(self, batch_id: int) -> SealedBatch:
        """Read and decode a sealed batch. Raises the same errors as `batch_file`."""
        try:
            batch = SealedBatch.from_bytes(self.batch_bytes(batch_id))
        except BatchCorrupt as e:
            raise JournalCorrupt(f"{self._db.where}: batch {batch_id}: {e}") from e
        return batch.reading_records(lambda places: self.batch_records(batch_id, places))

    def prompts(self, batch_id: int) -> dict[int, Any]:
        """Return the JSON prompts of a sealed batch, by group id. The prompts of a freed batch may
        have been deleted."""
        rows = self._db.all(
            "SELECT id, prompt FROM groups WHERE batch_id = ? ORDER BY id", batch_id
        )
        return {group_id: json.loads(prompt) for group_id, prompt in rows}

    def group(self, group_id: int) -> PromptGroup:
        """Return a prompt group without its samples.

        Raises JournalStateError if the group is unknown, or its prompt has been deleted.
        """
        row = self._db.one("SELECT key, prompt, meta FROM groups WHERE id = ?", group_id)
        if row is None:
            raise JournalStateError(f"there is no prompt group {group_id}")
        return PromptGroup(group_id, row[0], json.loads(row[1]), meta=json.loads(row[2] or "{}"))

    def batch_info(self, batch_id: int) -> tuple[dict[str, Any], int, int]:
        """Return a batch's `meta`, its number of samples and its number of tokens, also after the
        batch was freed.

        An episode counts as one sample here, although the database and the trainers' shares count
        each of its token sequences.
        """
        row = self._db.one("SELECT meta, samples, tokens FROM batches WHERE id = ?", batch_id)
        if row is None:
            raise JournalStateError(f"there is no batch {batch_id}")
        meta = json.loads(row[0])
        return meta, meta.get("samples", row[1]), row[2]

    # Accounting -----------------------------------------------------------------------------

    def audit(self) -> Audit:
        """Check that the journal's tables are consistent with each other; see `audit.py`."""
        return audit_rows(Rows(self._db.all, self._files.folder))

    def counts(self) -> dict[str, Any]:
        """Return the number of prompt groups in each state. The entry `dropped` is split by
        reason."""
        counts = group_counts(self._db.all, self.tip.step)
        return {"issued": sum(counts.values()), **counts, "dropped": dict(self._dropped())}


def _insert_group(db: sqlite3.Connection, group: NewGroup, now_wall_s: float) -> int:
    key = group.key
    known = "SELECT 1 FROM groups WHERE key = ? UNION SELECT 1 FROM finished_groups WHERE key = ?"
    if key is not None and db.execute(known, (key, key)).fetchone():
        raise JournalStateError(f"prompt {key!r} was issued before")
    group_id = db.execute(
        "INSERT INTO groups (key, prompt, state, issued_wall_s, changed_wall_s)"
        " VALUES (?, ?, 'pending', ?, ?)",
        (key, json.dumps(group.prompt), now_wall_s, now_wall_s),
    ).lastrowid
    assert group_id is not None
    return group_id


def _issue_again(db: sqlite3.Connection, group_id: int, now_wall_s: float) -> PromptGroup:
    """Insert a new pending group with the prompt of the group `group_id`, and return it."""
    query = "SELECT coalesce(key, id), prompt FROM groups WHERE id = ?"
    key, prompt = db.execute(query, (group_id,)).fetchone()
    again = NewGroup(json.loads(prompt), f"{key}{REISSUED}")
    return PromptGroup(_insert_group(db, again, now_wall_s), again.key, again.prompt)


def _accept_group(db: sqlite3.Connection, group: FinishedGroup, now_wall_s: float) -> None:
    _require(db, group.group_id, "pending")
    db.execute(
        "UPDATE groups SET state = 'accepted', samples = ?, meta = ?, min_version = ?,"
        " max_version = ?, changed_wall_s = ? WHERE id = ?",
        (
            save({k: np.ascontiguousarray(v) for k, v in group.samples.items()}),
            json.dumps(dict(group.meta or {})),
            group.min_version,
            group.max_version,
            now_wall_s,
            group.group_id,
        ),
    )
    forget(db, group.group_id)


def _save_cursor(db: sqlite3.Connection, cursor: Any) -> None:
    db.execute("INSERT OR REPLACE INTO source VALUES (1, ?)", (json.dumps(cursor),))


def _require(db: sqlite3.Connection, group_id: int, *states: str) -> None:
    """Raise JournalStateError unless the prompt group is in one of `states`."""
    row = db.execute("SELECT state FROM groups WHERE id = ?", (group_id,)).fetchone()
    if row is None or row[0] not in states:
        found = "unknown" if row is None else row[0]
        raise JournalStateError(f"group {group_id} is {found}, not {' or '.join(states)}")
