"""Finds a slow trainer group from the metrics that every group reports with a commit.

The ledger calls `GroupPace`, and base/liveness/pace.py does the comparison.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from torchtitan_rl_ft.base.events import slow_parts
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness.pace import Effort, Pace
from torchtitan_rl_ft.journal.records import CommitRecord, Member

SECONDS = "time/forward_backward_s"
"""The metric by which groups are timed. During its forward and backward passes, a group neither
waits for another group nor does extra work such as publishing."""

WORK = ("perf/rank_tokens", "perf/rank_flops", "perf/rank_samples", "perf/rank_micro_batches")
"""The metrics that measure a group's work in a step, each in another unit."""


class GroupPace:
    """Collects the groups' reports of each step, and emits a `Fault` event for a group that is
    slow."""

    def __init__(self, events: EventSink) -> None:
        self._events, self._pace = events, Pace(slow_parts.still_named(events))
        self._history_id = ""
        self._reports: dict[Member, Effort] = {}
        self._saving: set[str] = set()

    def step_begins(self, saving: Collection[str]) -> None:
        """Note the uuids of the groups that are writing a checkpoint in the background.

        The save slows those groups down, so they are not reported as slow for this step.
        """
        self._saving = set(saving)

    def committed(self, member: Member, record: CommitRecord, metrics: Mapping[str, Any]) -> None:
        """Take one group's metrics for a commit. Once all participants have reported,
        compare them."""
        if record.token != self._history_id:
            self._history_id, self._reports = record.token, {}
        if member in self._reports or not all(key in metrics for key in (SECONDS, *WORK)):
            return
        # The final 1 counts the step itself as work. It stands for the fixed time that a group
        # needs, however small its part of the batch is.
        self._reports[member] = Effort(metrics[SECONDS], (*(metrics[key] for key in WORK), 1))
        if len(self._reports) != record.participants:
            return
        for group, effort in self._reports.items():
            self._pace.add(_name(group), group.uuid, effort)
        saving = [_name(group) for group in self._reports if group.uuid in self._saving]
        judged = self._pace.judge(excused=saving)
        if judged:
            for finding in judged.findings:
                slow_parts.report(self._events, finding, record.step)


def _name(member: Member) -> str:
    return f"trainer-{member.replica_id}"
