"""Which parts of a job have a warm replacement."""

from __future__ import annotations

from collections.abc import Iterable

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.config.planning.job_plan import JobPlan


def still_cold(plan: JobPlan, events: Iterable[ev.TypedEvent]) -> set[str]:
    """The standby trainers that are not ready, and the engines whose replacement is not, although
    the job keeps one. `events` are those of one job."""
    wanted = set(plan.sets_of("standby")[0].names)
    if plan.sections.recovery.warm_engines:
        wanted |= {name for roles in plan.sets_of("engine") for name in roles.names}
    warm = set()
    for event in events:
        match event:
            case ev.Ready(role="standby") | ev.Note(phase="warm"):
                warm.add(event.subject)
            case ev.Exit() | ev.Warn(phase="warm"):
                warm.discard(event.subject)
            case ev.Promote(standby=str(standby)):
                warm.discard(standby)
    return wanted - warm
