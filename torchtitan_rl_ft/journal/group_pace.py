"""Finds a slow trainer group from the metrics that every group reports with a commit."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from torchtitan_rl_ft.events import slow_parts
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.journal.records import CommitRecord, Member
from torchtitan_rl_ft.liveness.pace import Effort, Pace

SECONDS = "time/forward_backward_s"
"""In this phase a group waits for no other, and has no duty."""

WORK = ("perf/rank_tokens", "perf/rank_flops", "perf/rank_samples", "perf/rank_micro_batches")


class GroupPace:
    def __init__(self, events: EventSink) -> None:
        self._events, self._pace = events, Pace(slow_parts.still_named(events))
        self._history_id = ""
        self._reports: dict[Member, Effort] = {}
        self._saving: set[str] = set()

    def step_begins(self, saving: Collection[str]) -> None:
        """The members with these uuids write a checkpoint in the background, which slows them."""
        self._saving = set(saving)

    def committed(self, member: Member, record: CommitRecord, metrics: Mapping[str, Any]) -> None:
        if record.token != self._history_id:
            self._history_id, self._reports = record.token, {}
        if member in self._reports or not all(key in metrics for key in (SECONDS, *WORK)):
            return
        # The last unit is the step itself, for the time that no share changes.
        self._reports[member] = Effort(metrics[SECONDS], (*(metrics[key] for key in WORK), 1))
        if len(self._reports) != record.participants:
            return
        for group, effort in self._reports.items():
            self._pace.add(_name(group), group.uuid, effort)
        saving = [_name(group) for group in self._reports if group.uuid in self._saving]
        if judged := self._pace.judge(excused=saving):
            for finding in judged.findings:
                slow_parts.report(self._events, finding, record.step)


def _name(member: Member) -> str:
    return f"trainer-{member.replica_id}"
