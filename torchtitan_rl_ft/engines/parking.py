"""The job's restart policy (restarts.py) applied to a child of serving, with its events."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from torchtitan_rl_ft.config.recovery import RecoverySection
from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.supervisor.restarts import RestartLimits, RestartPolicy, Retry

BACKOFF_S = 0.5


@dataclass(frozen=True)
class ParkingTimes:
    """The keys of `[recovery]` that serving uses. Each job that attaches brings its own."""

    parked_retry_s: float
    below_minimum_timeout_s: float

    @classmethod
    def of(cls, recovery: RecoverySection | None = None) -> ParkingTimes:
        recovery = recovery or RecoverySection()
        return cls(recovery.parked_retry_s, recovery.below_minimum_timeout_s)


class _StartLimits(RestartLimits):
    """The first start counts against the budget, but does not delay the first restart."""

    def delay_s(self, recent: int) -> float:
        return super().delay_s(max(0, recent - 1))


class ChildPolicy(RestartPolicy):
    """Parks the child `name` after `max_starts` starts within `window_s`."""

    def __init__(
        self,
        name: str,
        max_starts: int,
        window_s: float,
        times: Callable[[], ParkingTimes],
        events: EventSink,
    ) -> None:
        super().__init__(_StartLimits(max(1, max_starts), window_s, BACKOFF_S))
        self._name, self._times, self._events = name, times, events

    def next_start(self, now_s: float) -> Retry:
        """Call before every start, the first included."""
        self.limits = replace(self.limits, parked_retry_s=self._times().parked_retry_s)
        return self.failed(now_s)

    @property
    def spent(self) -> str:
        return f"was started {self.limits.max_restarts} times within {self.limits.window_s:g} s"

    def park(self, cause: str, delay_s: float | None) -> None:
        self.parked = True
        self._events.emit(
            Kind.PARK, phase="parked", cause=cause, subject=self._name, delay_s=delay_s
        )

    def unpark(self, phase: str = "recovered") -> None:
        if self.recovered():
            self._events.emit(Kind.PARK, phase=phase, subject=self._name)
