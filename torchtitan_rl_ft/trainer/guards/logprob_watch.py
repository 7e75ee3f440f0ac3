"""Warns if the engines' log-probs leave the trainer's at any step, not only at the first."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.config.derived.windows import in_windows
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.liveness.thresholds import STALE_WARNING_GAP, STALE_WARNING_STEPS
from torchtitan_rl_ft.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.rpc.serving import STATUS_ROUTE
from torchtitan_rl_ft.trainer.model import Model
from torchtitan_rl_ft.trainer.model_check import engine_precision, logprob_limit, trainer_precision
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger

if TYPE_CHECKING:
    from torchtitan_rl_ft.trainer.rl_trainer import Config


@dataclass(kw_only=True)
class LogprobWatch:
    rollout: RolloutSection
    precision: str
    """The trainer's."""

    tolerance: float
    in_windows: bool
    """Semi-sync changes the weights within a batch. Several updates compare the old log-probs."""

    serving_status: Callable[[], Mapping[str, Any]]
    events: EventSink
    _in_a_row: int = 0
    _excesses: int = 0
    _next_warning: int = 1

    def observe(self, step: int, batch_meta: Mapping[str, Any], difference: float) -> None:
        """Call it before the step's weights are published. It warns about the 1st, 10th, 100th, ...
        step above the limit."""
        fresh = batch_meta.get("policy_age/max") == 0 and not self.in_windows
        if not difference > self._limit(self.precision, fresh):
            self._in_a_row = 0
            return
        status: Mapping[str, Any] = {}
        with contextlib.suppress(RoleUnreachable, RoleRefused):
            status = self.serving_status()
        # A batch that is replayed after a rewind comes from another version than the served one.
        served = (status.get("step"), status.get("version"))
        fresh &= served == (step - 1, batch_meta.get("policy_version"))
        limit = self._limit(engine_precision(self.rollout, status.get("dtype")), fresh)
        self._in_a_row = self._in_a_row + 1 if difference > limit else 0
        self._excesses += self._in_a_row >= (1 if fresh else STALE_WARNING_STEPS)
        if self._excesses < self._next_warning:
            return
        self._next_warning *= 10
        cause = (
            f"log-probs of the trainer and the engines differ by {difference:.2g} on average "
            f"(limit {limit:.2g}; {self._excesses} such step(s) so far): an engine may compute "
            f"another model{'' if fresh else ', or the samples are too old'}; watch "
            "logprob_diff/mean, or raise recovery.logprob_tolerance"
        )
        ev.emit(self.events, ev.Warn, cause=cause, step=step)

    def _limit(self, engines: str, fresh: bool) -> float:
        limit = logprob_limit((self.precision, engines), self.rollout.temperature, self.tolerance)
        return limit if fresh else max(limit, STALE_WARNING_GAP)


def build_watch(
    config: Config, model: Model, ledger: GroupLedger, serving: RoleClient
) -> LogprobWatch | None:
    """Only a group's first rank watches, and not if the samples come from a dump."""
    if not ledger.link.is_leader or config.rollout.load_debug_rollout_data:
        return None
    return LogprobWatch(
        rollout=config.rollout,
        precision=trainer_precision(config, model),
        tolerance=config.recovery.logprob_tolerance,
        in_windows=in_windows(config.fault_tolerance),
        serving_status=lambda: serving.get(STATUS_ROUTE, deadline_s=0.5),
        events=ledger.events,
    )
