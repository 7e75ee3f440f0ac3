"""How much later a run ended because of faults, over all of its starts."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from torchtitan_rl_ft.events.delay import CLEAN_EXITS
from torchtitan_rl_ft.events.history import Segment
from torchtitan_rl_ft.events.model import Job, RunModel
from torchtitan_rl_ft.events.order import in_order, starts_segment
from torchtitan_rl_ft.events.types import TypedEvent


@dataclass(frozen=True)
class TimeLost:
    delay_s: float
    share: float  # of the run's duration, without the pauses after a stop

    @classmethod
    def of(cls, model: RunModel) -> TimeLost | None:
        """`model` must keep its segments, and its ETTR must span them. None if no step was
        undisturbed."""
        balance = model.balance()
        if balance is None or (delay_s := balance.ettr().delay_s) is None:
            return None
        segments = model.segments
        pauses_s = (b.start_s - a.end_s for a, b in itertools.pairwise(segments) if _stopped(a))
        duration_s = segments[-1].end_s - segments[0].start_s - sum(pauses_s)
        return cls(delay_s, delay_s / max(delay_s, duration_s) if delay_s else 0.0)

    def text(self) -> str:
        if self.delay_s < 1:
            return "under 1 s"
        return f"about {self.delay_s:.0f} s, {self.share:.1%} of the run"


def _stopped(segment: Segment) -> bool:
    run = segment.run
    return run is not None and run.phase == "end" and (run.exit_code or 0) in CLEAN_EXITS


def whole_run_model(events: Iterable[TypedEvent], job: Job, detail_s: float) -> RunModel:
    """A model whose ETTR spans all run segments. Each may have its own monotonic clock, so the
    wall clock gives the time between them."""
    model = RunModel(job, detail_s=detail_s, whole_run=True)
    last: TypedEvent | None = None
    shift_s, last_s = 0.0, 0.0
    for event in in_order(events):
        if last is not None and starts_segment(event):
            shift_s = last_s + max(0.0, event.wall_s - last.wall_s) - event.mono_s
        last, last_s = event, event.mono_s + shift_s
        model.add(replace(event, mono_s=last_s))
    return model
