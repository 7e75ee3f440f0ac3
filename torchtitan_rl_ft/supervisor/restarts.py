"""The restart policy of every supervised process: roles, ranks, engines and sidecars.

A failed process is restarted while its budget lasts. After that it is parked: the job continues
without it and retries it with growing pauses until it works again. The job ends only when parked
processes keep it below a minimum for too long.

Failures count within a time window, and also since the run's highest step last rose, however far
apart they are. A process that keeps getting back to work and failing again at that step is *stuck*:
the job does not wait for its retries.
"""

from __future__ import annotations

import asyncio
import bisect
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from torchtitan_rl_ft.base.concurrency.repeats import doubled
from torchtitan_rl_ft.base.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.base.liveness.thresholds import MAX_CONVICTIONS
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.config.sections.recovery import RecoverySection

START_BACKOFF_S = 0.5
"""The first pause between two restarts of an engine or sidecar."""

MAX_PARKED_DOUBLINGS = 3
"""The pause of a parked process grows to eight times its first value."""


@dataclass(frozen=True)
class RestartLimits:
    """At most `max_restarts` within `window_s`: the first at once, the others after pauses that
    double from `backoff_s` to `backoff_max_s` until the process has worked. The pauses of a parked
    process double from `parked_retry_s`. With `max_restarts = 0` it is retried only on request."""

    max_restarts: int
    window_s: float
    backoff_s: float = 1.0
    backoff_max_s: float = 30.0
    parked_retry_s: float = 30.0

    def recent(self, now_s: float, restarts_s: Sequence[float]) -> int:
        """How many of `restarts_s` are within the window."""
        return sum(now_s - t <= self.window_s for t in restarts_s)

    def delay_s(self, recent: int) -> float:
        """Pause before the next start after `recent` restarts within the window."""
        if recent == 0:
            return 0.0
        return doubled(self.backoff_s, recent - 1, self.backoff_max_s)

    def exhausted(self) -> str:
        """Say that the budget is used up."""
        return f"{self.max_restarts} restarts within {self.window_s:g} s are used up"


@dataclass(frozen=True)
class StartLimits(RestartLimits):
    """Limits for a process whose first start is charged to the budget too. The first restart
    is still immediate."""

    config_key: str = ""

    def delay_s(self, recent: int) -> float:
        return super().delay_s(max(0, recent - 1))

    def exhausted(self) -> str:
        key = f" ({self.config_key})" if self.config_key else ""
        return f"was started {self.max_restarts} times within {self.window_s:g} s{key}"


@dataclass(frozen=True)
class ParkingTimes:
    """The keys of `[recovery]` that serving uses. Each job that attaches brings its own."""

    parked_retry_s: float
    below_minimum_timeout_s: float
    max_restarts: int = RecoverySection().role_max_restarts
    window_s: float = RecoverySection().role_restart_window_s

    @classmethod
    def of(cls, recovery: RecoverySection | None = None) -> ParkingTimes:
        recovery = recovery or RecoverySection()
        return cls(
            recovery.parked_retry_s,
            recovery.below_minimum_timeout_s,
            recovery.role_max_restarts,
            recovery.role_restart_window_s,
        )

    def engine_limits(self) -> StartLimits:
        return self.limits(self.max_restarts + 1, self.window_s, "recovery.role_max_restarts")

    def limits(self, max_starts: int, window_s: float, config_key: str = "") -> StartLimits:
        """The limits of an engine or sidecar."""
        return StartLimits(
            max_starts,
            window_s,
            backoff_s=START_BACKOFF_S,
            parked_retry_s=self.parked_retry_s,
            config_key=config_key,
        )


@dataclass(frozen=True)
class Retry:
    """When to start a failed process again. `delay_s` is None for "only on request"."""

    delay_s: float | None
    parked: bool = False
    reason: str = ""
    """Why the process is parked."""


@dataclass
class Standstill:
    """What has happened to one process since the run reached `progress`."""

    progress: int
    failures: int = 0
    failures_at_work: int = 0
    changes: int = 0
    """Restarts with a remedy, which are free."""
    doubts: int = 0
    """Restarts for a second opinion, which are free too."""
    hopeless: bool = False


class RestartPolicy:
    """The restart history of one process. All times are on one monotonic clock."""

    def __init__(self, limits: RestartLimits, progress: Callable[[], int] | None = None) -> None:
        """`progress` rises to a new high when the run advances. Without it, only the window
        counts."""
        self.limits, self.progress = limits, progress
        self.at_work = self.blameless = False
        """For the next `failed`: the process had completed its start; it went with its node, or
        has not run yet."""

        self.convictions = 0
        """How often it has lately ended for wrong results, by the run's record."""

        self.parked = False
        """True from the failure that exceeds the budget until `recovered`, retries included."""

        self.on_request = False
        """While parked: only `retry_now` starts it again."""

        self._restarts_s: list[float] = []
        self._failures_in_a_row = 0
        self._times_parked = 0
        self._wake: asyncio.Event | None = None
        self._standstill = Standstill(0)

    @property
    def standstill(self) -> Standstill:
        if self.progress is None:
            return Standstill(0)
        progress = self.progress()
        if progress > self._standstill.progress:
            self._standstill = Standstill(progress)
        return self._standstill

    @property
    def stuck(self) -> bool:
        """Its restarts, and one retry after a pause, have all met the fault again."""
        since = self._standstill
        stuck = since.hopeless or since.failures_at_work > self.limits.max_restarts + 1
        return stuck and self.standstill is since

    @property
    def missing(self) -> bool:
        """It does not count towards a minimum."""
        return self.parked or self.stuck

    def failed(self, now_s: float) -> Retry:
        """Record a failure and decide on the next start. One that the storage explains is free."""
        limits, since = self.limits, self.standstill
        if not (self.blameless or pause.excuses_failure()):
            since.failures += 1
            since.failures_at_work += self.at_work
        self.at_work = self.blameless = False
        if limits.max_restarts and not self.parked and pause.excuses_failure():
            return Retry(limits.backoff_s)
        recent = limits.recent(now_s, self._restarts_s)
        self._restarts_s = [*self._restarts_s, now_s][-recent - 1 :]
        in_a_row, self._failures_in_a_row = self._failures_in_a_row, self._failures_in_a_row + 1
        if not self.parked and not recent:
            self._times_parked = 0
        if not self.parked and max(recent, since.failures - 1) < limits.max_restarts:
            return Retry(limits.delay_s(min(recent, in_a_row)))
        reason = limits.exhausted()
        if self.stuck or recent < limits.max_restarts < since.failures:
            times = since.failures_at_work if self.stuck else since.failures
            reason = f"failed {times} times without the run reaching a new step"
        if limits.max_restarts == 0:
            return self.give_up(reason)
        return self.park(reason)

    def found_wrong(self, now_s: float) -> Retry:
        """Like `failed`, for wrong results. `convictions` includes these."""
        if self.convictions >= MAX_CONVICTIONS:
            return self.give_up("it computed wrong results again after it was replaced")
        return self.failed(now_s)

    def park(self, reason: str) -> Retry:
        """Park the process, and decide on its next retry."""
        self.parked, self.on_request = True, False
        delay_s = self.limits.parked_retry_s * 2.0 ** min(self._times_parked, MAX_PARKED_DOUBLINGS)
        self._times_parked += 1
        return Retry(delay_s, parked=True, reason=reason)

    def refund(self, failed_s: float) -> None:
        """Take back the restart that followed the failure at `failed_s`."""
        at = bisect.bisect_left(self._restarts_s, failed_s)
        if at < len(self._restarts_s) and self._restarts_s[-1] - failed_s <= self.limits.window_s:
            del self._restarts_s[at]
        since = self.standstill
        since.failures = max(0, since.failures - 1)
        since.failures_at_work = max(0, since.failures_at_work - 1)

    def give_up(self, reason: str) -> Retry:
        """Park the process after a failure that every restart would repeat."""
        self.parked = self.on_request = True
        return Retry(None, parked=True, reason=reason)

    def worked(self) -> None:
        """The process has completed a new step, so it is in no crash loop and its next restart
        needs no pause. Its earlier restarts still count against the budget."""
        self._failures_in_a_row = 0

    def recovered(self) -> bool:
        """The process does useful work again. Returns whether it was parked."""
        was_parked, self.parked = self.parked, False
        return was_parked

    @property
    def waiting(self) -> bool:
        """The process is parked and no retry is running."""
        return self.parked and self._wake is not None and not self._wake.is_set()

    async def pause(self, retry: Retry) -> None:
        """Sleep until the next start is due, or until `retry_now`."""
        self._wake = asyncio.Event()
        try:
            await wait_up_to(self._wake.wait(), retry.delay_s)
        finally:
            self._wake = None

    def retry_now(self) -> None:
        """End the current pause, if there is one."""
        if self._wake is not None:
            self._wake.set()


class Minimum:
    """The processes of one kind that the job needs, and how long it may lack them."""

    def __init__(
        self, needed: int | Callable[[Sequence[RestartPolicy]], bool], timeout_s: float
    ) -> None:
        """`needed` is a count, or tells whether the given members are enough."""
        self._needed, self.timeout_s = needed, timeout_s
        self._below_since_s = math.inf
        self._too_late: set[RestartPolicy] = set()  # their further retries do not count

    def reset(self) -> None:
        """Allow the whole timeout again."""
        self._below_since_s = math.inf
        self._too_late.clear()

    def expired(self, members: Sequence[RestartPolicy], now_s: float) -> bool:
        """Whether the job has to end. Call it periodically, with `clock.now()`.

        A retry that is running at the timeout may finish: a large model needs minutes to start.
        If too few members will ever be retried, there is nothing to wait for.
        """
        if self._enough([m for m in members if not m.missing]):
            self.reset()
            return False
        self._below_since_s = min(self._below_since_s, now_s)
        if self.timed_out(now_s):
            self._too_late.update(m for m in members if m.waiting)
        return not self._enough([m for m in members if not self._lost(m)])

    def timed_out(self, now_s: float) -> bool:
        return now_s - self._below_since_s >= self.timeout_s

    def _lost(self, member: RestartPolicy) -> bool:
        late = member.parked and member in self._too_late
        return late or member.stuck or (member.waiting and member.on_request)

    def _enough(self, members: Sequence[RestartPolicy]) -> bool:
        needed = self._needed
        return len(members) >= needed if isinstance(needed, int) else needed(members)
