"""The turns of the episodes of pending groups. rollout/episode_state.py defines their content."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torchtitan_rl_ft.journal.partials import forget
from torchtitan_rl_ft.journal.tables import Tables


class TurnRow(NamedTuple):
    sample: int
    record: bytes
    snapshot: str | None = None
    """Replaces the sample's earlier one."""

    ends_reply: bool = False
    """The sample's partial tokens are deleted in the same transaction."""


class TurnTable(Tables):
    """The rows of a group are deleted when the group is accepted or dropped."""

    def keep_turns(self, rows: Sequence[tuple[int, int, TurnRow]]) -> None:
        """Append (group id, the policy step at which the group started, row) in one transaction.
        Skips groups that are not pending."""
        with self._db.write() as db:
            for group_id, policy_step, row in rows:
                episode = group_id, row.sample
                if row.ends_reply:
                    db.execute("DELETE FROM partials WHERE group_id = ? AND sample = ?", episode)
                if row.snapshot is not None:
                    db.execute(
                        "UPDATE turns SET snapshot = NULL"
                        " WHERE group_id = ? AND sample = ? AND snapshot IS NOT NULL",
                        episode,
                    )
                db.execute(
                    "INSERT INTO turns (group_id, sample, policy_step, record, snapshot)"
                    " SELECT id, ?2, ?3, ?4, ?5 FROM groups WHERE id = ?1 AND state = 'pending'",
                    (*episode, policy_step, row.record, row.snapshot),
                )

    def turns(self, group_id: int) -> list[TurnRow]:
        query = "SELECT sample, record, snapshot FROM turns WHERE group_id = ? ORDER BY id"
        return [TurnRow(*row) for row in self._db.all(query, group_id)]

    def forget_turns(self, group_id: int) -> None:
        """Let the group start over."""
        with self._db.write() as db:
            forget(db, group_id)

    def started_groups(self) -> dict[int, int]:
        """The groups that have turns, with the policy step at which each started."""
        rows = self._db.all("SELECT group_id, min(policy_step) FROM turns GROUP BY 1")
        return {group_id: step for group_id, step in rows}
