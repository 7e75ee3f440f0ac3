"""Warns if the samples stay far from the trainer's policy, as those of much older weights can.

This refuses nothing. engine_gaps.py refuses a batch with such a gap, except in semi-sync training
and after a rewind.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness.thresholds import STALE_WARNING_GAP, STALE_WARNING_STEPS
from torchtitan_rl_ft.trainer.model_check import logprob_limit
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger

if TYPE_CHECKING:
    from torchtitan_rl_ft.trainer.config import TrainerConfig


@dataclass
class LogprobWatch:
    limit: float
    events: EventSink
    _in_a_row: int = 0

    def observe(self, step: int, difference: float) -> None:
        """Warn once for each long run of steps whose mean `difference` exceeds the limit."""
        self._in_a_row = self._in_a_row + 1 if difference > self.limit else 0
        if self._in_a_row == STALE_WARNING_STEPS:
            cause = (
                f"log-probs of the trainer and the engines have differed by more than "
                f"{self.limit:.2g} on average for {STALE_WARNING_STEPS} steps: the samples are too "
                "old, or an engine computes another model. Lower rl.max_policy_age or the learning "
                "rate, or raise recovery.logprob_tolerance"
            )
            ev.emit(self.events, ev.Warn, cause=cause, step=step)


def build_watch(config: TrainerConfig, ledger: GroupLedger) -> LogprobWatch | None:
    """Only a group's first rank watches, and not if the samples come from a dump."""
    if not ledger.link.is_leader or config.rollout.load_debug_rollout_data:
        return None
    limit = logprob_limit(["bfloat16"], config.loss.temperature, config.recovery.logprob_tolerance)
    return LogprobWatch(max(limit, STALE_WARNING_GAP), ledger.events)
