"""The journal: a run's prompt groups, sealed batches and commit history, in SQLite.

A prompt group is always in exactly one state: pending, accepted, sealed, trained (its batch is
committed on the chain) or dropped with a reason. Data is stored as JSON and safetensors, never as a
pickle.
"""

from __future__ import annotations

import dataclasses
import json
import secrets
import sqlite3
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import numpy as np
from safetensors.numpy import load, save

from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.journal import drop_kinds
from torchtitan_rl_ft.journal.audit import Audit, audit_rows
from torchtitan_rl_ft.journal.database import FILE_NAME, Database
from torchtitan_rl_ft.journal.errors import JournalCorrupt, JournalStateError, JournalWriteError
from torchtitan_rl_ft.journal.history import History
from torchtitan_rl_ft.journal.owner import OwnerLock
from torchtitan_rl_ft.journal.partials import Partials, forget
from torchtitan_rl_ft.journal.protocol import BatchRef
from torchtitan_rl_ft.journal.records import BatchCorrupt, SealedBatch, digest

REISSUED = "+"
"""Ends the key of a group that repeats the prompt of a dropped one."""


@dataclass(frozen=True)
class NewGroup:
    """A prompt to issue. `prompt` is JSON. `key`, such as "epoch:index", must be unique."""

    prompt: Any
    key: str | None = None


@dataclass(frozen=True)
class PromptGroup:
    """An issued prompt. It has samples once it is accepted."""

    group_id: int
    key: str | None
    prompt: Any
    samples: dict[str, np.ndarray] = field(default_factory=dict)
    meta: dict[str, Any] = field(default_factory=dict)
    min_version: int | None = None
    max_version: int | None = None

    @property
    def reissued(self) -> bool:
        return self.key is not None and self.key.endswith(REISSUED)


@dataclass(frozen=True)
class FinishedGroup:
    """A group to accept. With `event_data`, the journal emits an ACCEPT event that carries it."""

    group_id: int
    samples: Mapping[str, np.ndarray]
    meta: Mapping[str, Any] | None = None
    min_version: int | None = None
    max_version: int | None = None
    event_data: Mapping[str, Any] | None = None


@dataclass(frozen=True)
class SealedInfo:
    batch_id: int
    step: int  # the step it is planned for
    digest: str
    samples: int
    tokens: int

    @property
    def ref(self) -> BatchRef:
        return BatchRef(self.batch_id, self.digest)


class Journal(History, Partials):
    """The only writer of a journal; create it with `Journal.open`.

    Each change is one durable transaction, and its event is emitted after the transaction. Methods
    raise JournalWriteError, JournalFenced, JournalCorrupt and JournalStateError.
    """

    in_memory = False

    def __init__(
        self, db: Database, lock: OwnerLock, events: EventSink, wall_s: Callable[[], float]
    ) -> None:
        self._owner_lock = lock
        self.owner = db.take_over()
        super().__init__(db, events, wall_s)
        self.uuid = self._meta("uuid") or self._create_uuid()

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

        With `durable=False` (`rollout.journal = false`) the journal starts empty and is kept in
        memory. Set `exclusive` if other hosts can see the folder. Raises JournalBusy if another
        live job owns the folder, JournalCorrupt, JournalWriteError.
        """
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as e:
            raise JournalWriteError(f"cannot create {folder}: {e.strerror}") from e
        lock = OwnerLock(folder)
        try:
            db = Database(folder / FILE_NAME if durable else None, exclusive=exclusive)
            journal = cls(db, lock, events, wall_s)
            journal.in_memory = not durable
            journal._outbox.recover()
            return journal
        except BaseException:
            lock.release()
            raise

    def close(self) -> None:
        self._db.close()
        self._owner_lock.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # Prompt groups --------------------------------------------------------------------------

    def issue(self, groups: Sequence[NewGroup], cursor: Any) -> list[int]:
        """Record prompts as pending, together with the data source's position after them (JSON).
        Returns their ids in order."""
        now = self._wall_s()
        with self._change(), self._db.write() as db:
            ids = [_insert_group(db, g, now) for g in groups]
            _save_cursor(db, cursor)
        return ids

    def cursor(self) -> Any | None:
        """The data source's last recorded position; None before the first `issue`."""
        row = self._db.one("SELECT cursor FROM source")
        return None if row is None else json.loads(row[0])

    def pending(self) -> list[PromptGroup]:
        """Groups that are issued but not rolled out. A restarted rollout role begins with them."""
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
        """Store the samples of a pending group, together with `cursor` if given. With `event_data`,
        also emit an ACCEPT event that carries it."""
        group = FinishedGroup(group_id, samples, meta, min_version, max_version, event_data)
        self.accept_all([group], cursor=cursor)

    def accept_all(self, groups: Sequence[FinishedGroup], *, cursor: Any | None = None) -> None:
        """Like `accept`, for several groups in one transaction."""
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

    def accepted(self, limit: int | None = None) -> list[PromptGroup]:
        """Accepted groups, oldest first, with their samples."""
        rows = self._db.all(
            "SELECT id, key, prompt, samples, meta, min_version, max_version FROM groups"
            " WHERE state = 'accepted' ORDER BY id LIMIT ?",
            -1 if limit is None else limit,
        )
        return [
            PromptGroup(i, key, json.loads(prompt), load(samples), json.loads(meta), low, high)
            for i, key, prompt, samples, meta, low, high in rows
        ]

    def drop(self, group_id: int, reason: str) -> None:
        """Drop a pending or accepted group permanently."""
        if not reason:
            raise JournalStateError(f"group {group_id}: a drop needs a reason")
        with self._change(), self._db.write() as db:
            self._drop(db, group_id, reason)

    def reissue(self, group_id: int, reason: str) -> PromptGroup:
        """Like `drop`, and issue the group's prompt as a new group in the same transaction."""
        with self._change(), self._db.write() as db:
            self._drop(db, group_id, reason)
            query = "SELECT coalesce(key, id), prompt FROM groups WHERE id = ?"
            key, prompt = db.execute(query, (group_id,)).fetchone()
            again = NewGroup(json.loads(prompt), f"{key}{REISSUED}")
            return PromptGroup(_insert_group(db, again, self._wall_s()), again.key, again.prompt)

    def _drop(self, db: sqlite3.Connection, group_id: int, reason: str) -> None:
        _require(db, group_id, "pending", "accepted")
        db.execute(
            "UPDATE groups SET state = 'dropped', reason = ?, samples = NULL,"
            " changed_wall_s = ? WHERE id = ?",
            (reason, self._wall_s(), group_id),
        )
        forget(db, group_id)
        self._outbox.put(
            db, Kind.DROP, cause=reason, group=group_id, drop_kind=drop_kinds.kind(reason)
        )

    # Batches --------------------------------------------------------------------------------

    def next_batch_id(self) -> int:
        last = self._number("SELECT coalesce(max(id), 0) FROM batches")
        return max(last, self._base_batch_id) + 1

    def seal(
        self, batch: SealedBatch, group_ids: Sequence[int], *, cursor: Any | None = None
    ) -> SealedInfo:
        """Store `batch` as the batch of the next free step, and mark its groups as sealed.

        The journal assigns `batch_id`. It also adds to `meta` the number of groups dropped since
        the previous batch, unless `meta` already has these keys.
        """
        with self._change():
            if set(np.unique(batch.arrays["group_ids"]).tolist()) != set(group_ids):
                raise JournalStateError("the batch's samples do not match the given prompt groups")
            dropped = drop_kinds.by_kind(self._dropped())
            news = dropped - self._dropped_told()
            batch = dataclasses.replace(
                batch,
                batch_id=self.next_batch_id(),
                meta={"dropped_groups": news.total()}
                | {drop_kinds.PREFIX + kind: news[kind] for kind in drop_kinds.KINDS}
                | batch.meta,
            )
            payload = batch.to_bytes()
            info = self._planned(batch, payload)
            now = self._wall_s()
            with self._db.write() as db:
                for group_id in group_ids:
                    _require(db, group_id, "accepted")
                _insert_batch(db, info, batch.meta, payload, now)
                db.executemany(
                    "UPDATE groups SET state = 'sealed', batch_id = ?, samples = NULL,"
                    " changed_wall_s = ? WHERE id = ?",
                    [(info.batch_id, now, g) for g in group_ids],
                )
                told = json.dumps(dropped)
                db.execute("INSERT OR REPLACE INTO meta VALUES ('dropped_told', ?)", (told,))
                if cursor is not None:
                    _save_cursor(db, cursor)
                self._seal_event(db, info, group_ids)
            self._plan[info.step] = info.ref
        return info

    def _dropped(self) -> list[tuple[str, int]]:
        """The number of dropped groups for each reason."""
        return self._db.all(
            "SELECT reason, count(*) FROM groups WHERE state = 'dropped' GROUP BY reason"
        )

    def _dropped_told(self) -> Counter[str]:
        """By kind, the dropped groups that the `meta` of a batch has already counted."""
        told = json.loads(self._meta("dropped_told") or "{}")
        if isinstance(told, int):  # an older journal, which stored only the total
            first = self._db.all(
                "SELECT reason, 1 FROM groups WHERE state = 'dropped' ORDER BY changed_wall_s, id"
                " LIMIT ?",
                told,
            )
            return drop_kinds.by_kind(first)
        return Counter(told)

    def import_batch(self, batch: SealedBatch, prompts: Mapping[int, Any]) -> SealedInfo:
        """Plan a batch from another journal for the next free step, with its bytes and ids
        unchanged. `prompts` are JSON, by group id.

        Raises JournalStateError if batches arrive out of order, or a group is in an earlier batch.
        """
        with self._change():
            if batch.batch_id < self.next_batch_id():
                raise JournalStateError(
                    f"batch {batch.batch_id} is out of order: its id is not the highest"
                )
            payload = batch.to_bytes()
            info = self._planned(batch, payload)
            now = self._wall_s()
            rows = [(i, json.dumps(p), info.batch_id, now, now) for i, p in prompts.items()]
            with self._db.write() as db:
                _insert_batch(db, info, batch.meta, payload, now)
                for row in rows:
                    if db.execute("SELECT 1 FROM groups WHERE id = ?", row[:1]).fetchone():
                        raise JournalStateError(f"prompt group {row[0]} is in an earlier batch")
                    db.execute(
                        "INSERT INTO groups (id, prompt, state, batch_id, issued_wall_s,"
                        " changed_wall_s) VALUES (?, ?, 'sealed', ?, ?, ?)",
                        row,
                    )
                self._seal_event(db, info, list(prompts))
            self._plan[info.step] = info.ref
        return info

    def _planned(self, batch: SealedBatch, payload: bytes) -> SealedInfo:
        return SealedInfo(
            batch.batch_id, len(self._plan) + 1, digest(payload), batch.n_samples, batch.n_tokens
        )

    def _seal_event(
        self, db: sqlite3.Connection, info: SealedInfo, group_ids: Sequence[int]
    ) -> None:
        self._outbox.put(
            db,
            Kind.SEAL,
            step=info.step,
            batch=info.batch_id,
            digest=info.digest,
            samples=info.samples,
            tokens=info.tokens,
            groups=list(group_ids),
        )

    def drop_batch(self, batch_id: int, reason: str) -> None:
        """Drop an uncommitted batch and its groups permanently; later batches move up one step.

        The drops that its `meta` counted are counted again in the next batch that is sealed.
        """
        with self._change():
            step = next((s for s, b in self._plan.items() if b.batch_id == batch_id), None)
            if step is None or step <= self.tip.step:
                raise JournalStateError(f"batch {batch_id} is not waiting to be trained")
            now = self._wall_s()
            meta = self.batch_info(batch_id)[0]
            told = {k: meta.get(drop_kinds.PREFIX + k, 0) for k in drop_kinds.KINDS}
            untold = json.dumps(self._dropped_told() - Counter(told))
            with self._db.write() as db:
                db.execute("INSERT OR REPLACE INTO meta VALUES ('dropped_told', ?)", (untold,))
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
                # Two statements, because primary keys must not collide during an UPDATE.
                db.execute("UPDATE plan SET step = 1 - step WHERE step > ?", (step,))
                db.execute("UPDATE plan SET step = -step WHERE step < 0")
                ids = [g for (g,) in groups]
                self._outbox.put(
                    db,
                    Kind.DROP,
                    cause=reason,
                    step=step,
                    batch=batch_id,
                    groups=ids,
                    drop_kind=drop_kinds.OTHER,
                )
            last = len(self._plan)
            for later in range(step, last):
                self._plan[later] = self._plan[later + 1]
            del self._plan[last]

    def batch_bytes(self, batch_id: int) -> bytes:
        """The bytes of a sealed batch, verified against its digest.

        Raises JournalStateError if the batch is unknown or freed, JournalCorrupt.
        """
        row = self._db.one("SELECT payload, digest FROM batches WHERE id = ?", batch_id)
        if row is None:
            raise JournalStateError(f"there is no batch {batch_id}")
        payload, expected = row
        if payload is None:
            raise JournalStateError(f"batch {batch_id} is freed: a durable checkpoint covers it")
        if digest(payload) != expected:
            raise JournalCorrupt(f"{self._db.where}: batch {batch_id} does not match its digest")
        return payload

    def batch(self, batch_id: int) -> SealedBatch:
        try:
            return SealedBatch.from_bytes(self.batch_bytes(batch_id))
        except BatchCorrupt as e:
            raise JournalCorrupt(f"{self._db.where}: batch {batch_id}: {e}") from e

    def prompts(self, batch_id: int) -> dict[int, Any]:
        """The prompts (JSON) of a sealed batch, by group id."""
        rows = self._db.all(
            "SELECT id, prompt FROM groups WHERE batch_id = ? ORDER BY id", batch_id
        )
        return {group_id: json.loads(prompt) for group_id, prompt in rows}

    def batch_info(self, batch_id: int) -> tuple[dict[str, Any], int, int]:
        """(meta, samples, tokens) of a batch, also after it was freed."""
        row = self._db.one("SELECT meta, samples, tokens FROM batches WHERE id = ?", batch_id)
        if row is None:
            raise JournalStateError(f"there is no batch {batch_id}")
        return json.loads(row[0]), row[1], row[2]

    # Accounting -----------------------------------------------------------------------------

    def audit(self) -> Audit:
        """Check the tables for consistency; see `audit.py`."""
        return audit_rows(self._db.all)

    def counts(self) -> dict[str, Any]:
        """The number of prompt groups in each state. `dropped` is split by reason."""
        by_state = dict(self._db.all("SELECT state, count(*) FROM groups GROUP BY state"))
        trained = self._number(
            "SELECT count(*) FROM groups JOIN commits USING (batch_id)"
            " WHERE groups.state = 'sealed' AND superseded_by IS NULL"
        )
        return {
            "issued": sum(by_state.values()),
            "pending": by_state.get("pending", 0),
            "accepted": by_state.get("accepted", 0),
            "sealed": by_state.get("sealed", 0) - trained,
            "trained": trained,
            "dropped": dict(self._dropped()),
        }


def _insert_group(db: sqlite3.Connection, group: NewGroup, now_wall_s: float) -> int:
    key = group.key
    if key is not None and db.execute("SELECT 1 FROM groups WHERE key = ?", (key,)).fetchone():
        raise JournalStateError(f"prompt {key!r} was issued before")
    group_id = db.execute(
        "INSERT INTO groups (key, prompt, state, issued_wall_s, changed_wall_s)"
        " VALUES (?, ?, 'pending', ?, ?)",
        (key, json.dumps(group.prompt), now_wall_s, now_wall_s),
    ).lastrowid
    assert group_id is not None
    return group_id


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


def _insert_batch(
    db: sqlite3.Connection,
    info: SealedInfo,
    meta: dict[str, Any],
    payload: bytes,
    now_wall_s: float,
) -> None:
    db.execute(
        "INSERT INTO batches (id, state, digest, payload, meta, samples, tokens, sealed_wall_s)"
        " VALUES (?, 'sealed', ?, ?, ?, ?, ?, ?)",
        (
            info.batch_id,
            info.digest,
            payload,
            json.dumps(meta),
            info.samples,
            info.tokens,
            now_wall_s,
        ),
    )
    db.execute("INSERT INTO plan VALUES (?, ?)", (info.step, info.batch_id))


def _save_cursor(db: sqlite3.Connection, cursor: Any) -> None:
    db.execute("INSERT OR REPLACE INTO source VALUES (1, ?)", (json.dumps(cursor),))


def _require(db: sqlite3.Connection, group_id: int, *states: str) -> None:
    row = db.execute("SELECT state FROM groups WHERE id = ?", (group_id,)).fetchone()
    if row is None or row[0] not in states:
        found = "unknown" if row is None else row[0]
        raise JournalStateError(f"group {group_id} is {found}, not {' or '.join(states)}")
