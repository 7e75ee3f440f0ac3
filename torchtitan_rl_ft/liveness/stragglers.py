"""Finds a replica group that hangs within a step, long before its phase limit would.

A rank that is blocked on its GPU still sends heartbeats, so it stays in every quorum. What gives it
away is that another group has done the same work and gone on.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

from torchtitan_rl_ft.liveness.phase_file import PhaseRecord
from torchtitan_rl_ft.liveness.phase_limits import LEARNED_FLOOR_S, Observed, Overdue, PhaseLimits

ORIGIN = "fault_tolerance.process_group_timeout_ms"
STEP_PHASES = ("forward_backward", "reduce", "commit", "optimizer")

PAUSE_FACTOR = 3.0
"""The limit is at least this multiple of the longest pause after which a group went on."""

SILENT_S = 3.0
"""A group with a rank that is silent for longer is left to the limit on silence."""


class Stragglers:
    def __init__(self) -> None:
        self._still: dict[str, tuple[str, float]] = {}  # group -> its phase, and for how long
        self._longest_pause_s = 0.0

    def overdue(
        self, seen: Iterable[Observed], limits: PhaseLimits, passed_s: float
    ) -> Iterator[tuple[Observed, Overdue]]:
        """The ranks of hung groups, in a poll that came `passed_s` after the last."""
        groups: dict[str, list[Observed]] = defaultdict(list)
        for observed in seen:
            if observed.record.rank.isdigit():
                groups[observed.record.name].append(observed)
        last = {name: min((o.record for o in g), key=_position) for name, g in groups.items()}
        before, self._still = self._still, {}
        for name, ranks in groups.items():
            record, (phase, still_s) = last[name], before.get(name, ("", 0.0))
            if any(o.still_s == 0 for o in ranks):
                if phase != "reduce" and record.phase != "starting":
                    self._longest_pause_s = max(self._longest_pause_s, still_s)
                continue
            if record.phase not in STEP_PHASES or any(o.silent_s > SILENT_S for o in ranks):
                continue
            self._still[name] = record.phase, (still_s := still_s + passed_s)
            limit_s = self._limit_s(record.phase, limits)
            if still_s <= limit_s or not record.settled or record.key in limits.configured_s:
                continue
            if ahead := [n for n, other in last.items() if _position(other) > _position(record)]:
                del self._still[name]
                reason = (
                    f"no progress for {still_s:.1f} s in phase {record.phase}, which {ahead[0]} "
                    f"has finished (limit {limit_s:.0f} s, from {ORIGIN})"
                )
                yield from ((o, Overdue(record.key, limit_s, ORIGIN, reason)) for o in ranks)

    def _limit_s(self, phase: str, limits: PhaseLimits) -> float:
        limit_s = max(limits.sum_s, LEARNED_FLOOR_S, PAUSE_FACTOR * self._longest_pause_s)
        return limit_s + (limits.sum_s if phase == "reduce" else 0.0)  # it may wait that long


def _position(record: PhaseRecord) -> tuple[int, int]:
    """A rank outside `STEP_PHASES` has left its attempt at the step."""
    within = record.phase in STEP_PHASES
    return record.step or 0, STEP_PHASES.index(record.phase) if within else len(STEP_PHASES)
