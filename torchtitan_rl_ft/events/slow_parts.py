"""Reports what liveness/pace.py finds."""

from __future__ import annotations

from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.liveness.pace import Finding


def describe(finding: Finding) -> str:
    if finding.cleared:
        return "it is as fast as its peers again"
    return f"it is slow: it takes {finding.factor:.1f} times as long as its peers for the same work"


def report(events: EventSink, finding: Finding, step: int | None = None) -> None:
    ev.emit(
        events,
        ev.Fault,
        phase=ev.Symptom.SLOW,
        verdict=ev.Verdict.CLEARED if finding.cleared else ev.Verdict.PERSISTENT,
        subject=finding.part,
        parts=[finding.part],
        step=step,
        cause=describe(finding),
        lost_s=round(finding.lost_s, 3),
    )
