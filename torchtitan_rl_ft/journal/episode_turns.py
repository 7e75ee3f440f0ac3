"""The turns of the episodes of pending groups. rollout/episode_state.py defines their content."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torchtitan_rl_ft.journal.partials import forget
from torchtitan_rl_ft.journal.tables import Tables
from torchtitan_rl_ft.journal.token_records import SampleRecords


class TurnRow(NamedTuple):
    sample: int
    record: bytes
    snapshot: str | None = None
    """Replaces the sample's earlier one."""

    ends_reply: bool = False
    """The sample's partial tokens are deleted in the same transaction."""

    records: SampleRecords | None = None
    """Those of a reply's tokens."""


class TurnTable(Tables):
    """The rows of a group are deleted when the group is accepted or dropped."""

    def keep_turns(self, rows: Sequence[tuple[int, int, TurnRow]]) -> None:
        """Append (group id, the policy step at which the group started, row) in one transaction.
        Skips groups that are not pending."""
        places = self._keep_reply_records(rows)
        with self._db.write() as db:
            for number, (group_id, policy_step, row) in enumerate(rows):
                episode = group_id, row.sample
                if row.ends_reply:
                    db.execute("DELETE FROM partials WHERE group_id = ? AND sample = ?", episode)
                if row.snapshot is not None:
                    db.execute(
                        "UPDATE turns SET snapshot = NULL"
                        " WHERE group_id = ? AND sample = ? AND snapshot IS NOT NULL",
                        episode,
                    )
                added = db.execute(
                    "INSERT INTO turns (group_id, sample, policy_step, record, snapshot)"
                    " SELECT id, ?, ?, ?, ? FROM groups WHERE id = ? AND state = 'pending'",
                    (row.sample, policy_step, row.record, row.snapshot, group_id),
                )
                if added.rowcount and number in places:
                    query = "UPDATE turns SET records = ? WHERE id = ?"
                    db.execute(query, (places[number], added.lastrowid))

    def _keep_reply_records(self, rows: Sequence[tuple[int, int, TurnRow]]) -> dict[int, str]:
        """Write the records of `rows` durably, and return their places by the index of the row."""
        by_group: dict[int, dict[int, SampleRecords]] = {}
        for number, (group_id, _, row) in enumerate(rows):
            if row.records:
                by_group.setdefault(group_id, {})[number] = row.records
        if by_group:
            self._places_column("turns", add=True)
        places: dict[int, str] = {}
        for group_id, pieces in by_group.items():
            written = self.record_files.append(group_id, list(pieces.values()), sync=True)
            places.update(zip(pieces, written, strict=True))
        return places

    def turns(self, group_id: int) -> list[TurnRow]:
        """The rows of a group in order. A reply whose records are lost comes without them."""
        rows = self._db.all(
            f"SELECT sample, record, snapshot, {self._places_column('turns')} FROM turns"
            " WHERE group_id = ? ORDER BY id",
            group_id,
        )
        restored = self.record_files.restore([row[-1] for row in rows])
        return [
            TurnRow(sample, record, snapshot, records=records or None)
            for (sample, record, snapshot, _), records in zip(rows, restored, strict=True)
        ]

    def forget_turns(self, group_id: int) -> None:
        """Let the group start over."""
        with self._db.write() as db:
            forget(db, group_id)

    def started_groups(self) -> dict[int, int]:
        """The groups that have turns, with the policy step at which each started."""
        rows = self._db.all("SELECT group_id, min(policy_step) FROM turns GROUP BY 1")
        return {group_id: step for group_id, step in rows}
