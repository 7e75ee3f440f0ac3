"""How much later a run ended because of faults, over all of its starts."""

from __future__ import annotations

from dataclasses import dataclass

from torchtitan_rl_ft.events.model import RunModel


@dataclass(frozen=True)
class TimeLost:
    delay_s: float
    share: float  # of the run's duration, without the pauses after a stop

    @classmethod
    def of(cls, model: RunModel) -> TimeLost | None:
        """None if no step was undisturbed."""
        if model.whole is None or (delay_s := model.whole.delay_s()) is None:
            return None
        return cls(delay_s, delay_s / max(delay_s, model.whole.duration_s) if delay_s else 0.0)

    def text(self) -> str:
        if self.delay_s < 1:
            return "under 1 s"
        return f"about {self.delay_s:.0f} s, {self.share:.1%} of the run"
