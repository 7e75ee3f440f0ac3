"""Verifies exactly-once training from the journal's tables, independently of the code that wrote
them.

Each prompt group must be in exactly one state and each sample in one batch. The chain must have
steps 1..N once each, with linked history ids. The replica groups' shares of a step must add up to
its batch, and no superseded commit may be missing.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from torchtitan_rl_ft.journal import schema
from torchtitan_rl_ft.journal.batch_files import BatchFiles
from torchtitan_rl_ft.journal.by_step import RECENT_STEPS
from torchtitan_rl_ft.journal.errors import JournalCorrupt
from torchtitan_rl_ft.journal.protocol import BatchRef
from torchtitan_rl_ft.journal.read_only import Rows, read_journal
from torchtitan_rl_ft.journal.record_files import RecordFiles
from torchtitan_rl_ft.journal.records import GENESIS, BatchCorrupt, SealedBatch, Share

_VALID_GROUPS = {  # (state, has samples, state of its batch, has a drop reason)
    ("pending", False, None, False),
    ("accepted", True, None, False),
    ("sealed", False, "sealed", False),
    ("dropped", False, None, True),
    ("dropped", False, "dropped", True),
}


@dataclass(frozen=True)
class HistoryRow:
    """One commit on the chain."""

    step: int
    batch_id: int
    digest: str
    token: str
    participants: int
    samples: int
    tokens: int
    reporter: str
    adopted: bool
    shares: tuple[Share, ...]


@dataclass
class Audit:
    """The journal is consistent if `problems` is empty. `counts` has the prompt groups by state."""

    problems: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    dropped: dict[str, int] = field(default_factory=dict)  # by reason
    history: list[HistoryRow] = field(default_factory=list)
    superseded: int = 0
    skipped: int = 0  # the steps before `history`, which were not audited

    @property
    def steps(self) -> int:
        return self.skipped + len(self.history)

    @property
    def ok(self) -> bool:
        return not self.problems


def audit(folder: Path) -> Audit:
    """Audit the journal in `folder` (RUN/journal), also while its owner writes to it.

    Raises JournalError when there is no journal or it cannot be read.
    """
    with read_journal(folder) as rows:
        return audit_rows(rows)


def audit_rows(rows: Rows, *, recent: bool = False) -> Audit:
    """Audit the journal that `rows` reads. With `recent`, skip all but the last RECENT_STEPS."""
    found, history_id, batch_id = Audit(), GENESIS, 0
    if recent and rows("PRAGMA user_version") == [(schema.FORMAT,)]:  # it has counters
        query = "SELECT step, token, batch_id FROM commits WHERE superseded_by IS NULL"
        before = rows(f"{query} ORDER BY step DESC LIMIT 1 OFFSET ?", RECENT_STEPS)
        if before:
            found.skipped, history_id, batch_id = before[0]
    _history(rows, found, history_id)
    _superseded(rows, found)
    _plan(rows, found, batch_id)
    _batches(rows, found)
    if found.skipped:
        found.counts = group_counts(rows, found.steps)
        found.dropped = dict(rows("SELECT reason, groups FROM drops WHERE groups > 0"))
    else:
        _groups(rows, found)
    return found


def group_counts(rows: Callable[..., list[tuple[Any, ...]]], tip: int) -> dict[str, int]:
    """The prompt groups by state, from the journal's counters and its untrained groups."""
    ((issued, pending, accepted, sealed, dropped),) = rows(
        "SELECT (SELECT value + 0 FROM meta WHERE key = 'issued'),"
        " (SELECT count(*) FROM groups WHERE state = 'pending'),"
        " (SELECT count(*) FROM groups WHERE state = 'accepted'),"
        " (SELECT count(*) FROM plan CROSS JOIN groups USING (batch_id) WHERE step > ?),"
        " (SELECT coalesce(sum(groups), 0) FROM drops)",
        tip,
    )
    waiting = {"pending": pending, "accepted": accepted, "sealed": sealed}
    return {**waiting, "trained": issued - sum(waiting.values()) - dropped, "dropped": dropped}


def _history(rows: Rows, found: Audit, history_id: str) -> None:
    last_id = 0
    for *row, adopted, shares, commit_id, previous, sealed_digest, state in rows.each(
        "SELECT c.step, c.batch_id, c.digest, c.token, c.participants, b.samples, b.tokens,"
        " c.reporter, c.adopted, c.shares, c.id, c.prev_token, b.digest, b.state FROM commits c"
        " LEFT JOIN batches b ON b.id = c.batch_id WHERE c.superseded_by IS NULL"
        " AND c.step > ? ORDER BY c.step, c.id",
        found.skipped,
    ):
        shares = tuple(Share(*share) for share in json.loads(shares))
        commit = HistoryRow(*row, adopted=bool(adopted), shares=shares)
        where = f"commit of step {commit.step}"
        if commit.step != found.steps + 1:
            found.problems.append(f"{where}: expected step {found.steps + 1}")
        if previous != history_id:
            found.problems.append(f"{where}: it does not continue the previous commit")
        if commit_id <= last_id:
            found.problems.append(f"{where}: it was recorded before the previous step")
        if commit.digest != sealed_digest or state != "sealed":
            found.problems.append(
                f"{where}: batch {commit.batch_id} does not match the sealed batch"
            )
        why = _wrong_shares(commit)
        if why:
            found.problems.append(f"{where}: {why}")
        history_id, last_id = commit.token, commit_id
        found.history.append(commit)
    trained = [c.batch_id for c in found.history]
    if len(set(trained)) != len(trained):
        found.problems.append("a batch is committed twice in the current history")


def _wrong_shares(commit: HistoryRow) -> str | None:
    """Why the groups' shares do not add up to the batch, or None."""
    names = {share.group for share in commit.shares}
    if len(names) != len(commit.shares) or len(names) != commit.participants:
        return f"{len(names)} replica groups have a share, but {commit.participants} took part"
    trained = (sum(s.samples for s in commit.shares), sum(s.tokens for s in commit.shares))
    if trained != (commit.samples, commit.tokens):
        return (
            f"{trained[0]} samples with {trained[1]} tokens were trained, but its batch has "
            f"{commit.samples} with {commit.tokens}"
        )
    return None


def _superseded(rows: Rows, found: Audit) -> None:
    """The commits that a rewind superseded must form an unbroken chain from its target."""
    (orphans,) = rows(
        "SELECT count(*) FROM commits WHERE superseded_by IS NOT NULL"
        " AND superseded_by NOT IN (SELECT id FROM rewinds)"
    )[0]
    if orphans:
        found.problems.append(f"{orphans} superseded commits belong to no rewind")
    for rewind_id, from_step, to_step in rows("SELECT id, from_step, to_step FROM rewinds"):
        chain = rows(
            "SELECT step, prev_token, token FROM commits WHERE superseded_by = ? ORDER BY id",
            rewind_id,
        )
        found.superseded += len(chain)
        where = f"rewind from step {from_step} to {to_step}"
        if [step for step, _, _ in chain] != list(range(to_step + 1, from_step + 1)):
            found.problems.append(
                f"{where}: superseded commits exist for steps {[step for step, _, _ in chain]}"
            )
        elif any(a[2] != b[1] for a, b in itertools.pairwise(chain)):
            found.problems.append(f"{where}: the chain of superseded commits is broken")


def _plan(rows: Rows, found: Audit, after_batch: int) -> None:
    """Batches that were not dropped are planned, in the order they were sealed."""
    planned = rows("SELECT step, batch_id FROM plan WHERE step > ? ORDER BY step", found.skipped)
    sealed = rows(
        "SELECT id FROM batches WHERE state = 'sealed' AND id > ? ORDER BY id", after_batch
    )
    if planned != [(step, b) for step, (b,) in enumerate(sealed, found.skipped + 1)]:
        found.problems.append("the plan does not list the sealed batches in order")
    trained = [(c.step, c.batch_id) for c in found.history]
    if planned[: len(trained)] != trained:
        found.problems.append("the committed batches do not follow the plan")


def _batches(rows: Rows, found: Audit) -> None:
    freed = rows("SELECT value FROM meta WHERE key = 'freed_through'")
    freed_through = int(freed[0][0]) if freed else 0
    tip = found.steps
    if freed_through > tip:
        found.problems.append(f"batches are freed up to step {freed_through}, after step {tip}")
    files = BatchFiles(rows.batch_folder)
    for batch_id, digest in rows(
        "SELECT id, digest FROM plan JOIN batches ON id = batch_id WHERE step > ? ORDER BY step",
        max(freed_through, found.skipped),
    ):
        (inline,) = rows("SELECT payload FROM batches WHERE id = ?", batch_id)[0]
        try:
            if inline is not None:
                batch = SealedBatch.from_bytes(memoryview(inline), digest)
            else:
                file = files.verified(BatchRef(batch_id, digest))
                batch = SealedBatch.from_bytes(np.memmap(file, mode="r").data)
                RecordFiles(rows.batch_folder).verify(batch.record_places())
        except JournalCorrupt as e:
            found.problems.append(str(e))
            continue
        except BatchCorrupt as e:
            found.problems.append(f"batch {batch_id}: {e}")
            continue
        inside = set(batch.arrays["group_ids"].tolist())
        listed = {g for (g,) in rows("SELECT id FROM groups WHERE batch_id = ?", batch_id)}
        if batch.batch_id != batch_id or inside != listed:
            found.problems.append(f"batch {batch_id}: its samples do not match its prompt groups")


def _groups(rows: Rows, found: Audit) -> None:
    trained = {c.batch_id for c in found.history}
    states = {"pending": 0, "accepted": 0, "sealed": 0, "trained": 0, "dropped": 0}
    expected = 1
    for group_id, state, has_samples, batch_id, reason, batch_state in rows.each(
        "SELECT g.id, g.state, g.has_samples, g.batch_id, g.reason, b.state FROM all_groups g"
        " LEFT JOIN batches b ON b.id = g.batch_id ORDER BY g.id"
    ):
        if group_id < expected:
            found.problems.append(f"prompt group {group_id} is recorded twice")
        elif group_id > expected:
            found.problems.append(f"prompt group {expected} is missing")
        expected = group_id + 1
        if (state, bool(has_samples), batch_state, reason is not None) not in _VALID_GROUPS:
            found.problems.append(
                f"prompt group {group_id} is {state}, but has samples: {bool(has_samples)}, "
                f"batch: {batch_state}, drop reason: {reason!r}"
            )
        name = "trained" if state == "sealed" and batch_id in trained else state
        states[name] = states.get(name, 0) + 1
        if state == "dropped":
            found.dropped[reason] = found.dropped.get(reason, 0) + 1
    found.counts = states
