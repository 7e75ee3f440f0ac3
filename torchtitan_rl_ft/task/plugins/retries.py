"""The one rule for failed calls of rewards, environments and the filter.

    a call fails --> it has failed in two workers, and the user has set a reward for that: PENALIZED
                 --> it is rare, and has lasted 30 s while a control kept working:          UNSCORED
                 --> it is not rare, and nothing has been scored for too long:              job ends
                 --> otherwise, after a pause:                                              RETRY

Nothing here asks whose fault a failure is, because that cannot be known from outside the user's
code. A sample that waits keeps its prompt group open, so an outage consumes no further prompts.

The caller runs the user's code itself, and reports each failure to the sample's `Tries`. All
samples of a job share one `TrainingWaits`, and those of an evaluation one `EvaluationWaits`. No
step of a failure looks at the other waiting samples, so the cost is linear in their number.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import logging
import math
from collections import Counter
from collections.abc import Generator, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice

from torchtitan_rl_ft.base.concurrency.repeats import Once, doubling
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection, Penalty
from torchtitan_rl_ft.task.plugins.controls import Control
from torchtitan_rl_ft.task.plugins.failures import Failure
from torchtitan_rl_ft.task.plugins.history import Losses
from torchtitan_rl_ft.task.plugins.protocols import Prompt, describe_prompt

logger = logging.getLogger(__name__)

FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.2, 5.0
"""The pause before a retry doubles from the first value up to the second."""

RARE_S = 30.0
"""A sample is given up only after it has failed for this long while its control kept working."""

SHORT_WAIT_S = 60.0
"""The limit on waiting of an evaluation, and of a job whose code has not yet scored a batch."""

BRIEF_TRIES = 4
"""An evaluation takes so many failed tries of a call, or three seconds, for a brief failure."""

FAULT_S = 15.0
"""When nothing has been scored for this long, the wait is reported as a fault of the job."""


class CallsKeepFailing(Exception):
    """The wait for failed calls has reached its limit. `may_pass` says whether the same code has
    scored a batch before, so that a resume may work. `plugins` are as in `Tries`."""

    def __init__(self, message: str, plugins: Sequence[str], may_pass: bool) -> None:
        super().__init__(message)
        self.plugins, self.may_pass = plugins, may_pass


class Verdict(enum.Enum):
    RETRY = enum.auto()
    """Make the call again now. The pause is over."""

    UNSCORED = enum.auto()
    """Leave the samples without a reward."""

    PENALIZED = enum.auto()
    """Give the samples the reward that the user has set for this failure."""


@dataclass(frozen=True)
class Retries:
    """What the calls for one prompt group need in order to be tried again."""

    waits: Waits
    group: str
    prompt: Prompt


class Tries:
    """Follows one call over its failures. Close it when the call has worked, or is cancelled.

    Args:
        retries: The call's prompt group.
        code: Names the user's code in messages, by its key.
        control: Tests whether that code works for other input.
        plugins: The specs of that code. A key stands for all that it names.
    """

    def __init__(
        self, retries: Retries, code: str, control: Control, plugins: Sequence[str]
    ) -> None:
        self.retries, self.code, self.control, self.plugins = retries, code, control, plugins
        self.samples: Sequence[int] = ()
        """The positions in the group of the samples that wait."""
        self.failure = Failure("")
        self.count = 0
        self.rare_since_s = math.inf
        """When the call first failed while that was rare. Infinite while it is not rare."""
        self.until_s = 0.0
        """Until when it is known to have failed. The time that it then spends in a queue, or waits
        for its control, proves nothing."""
        self.wants_fresh_worker = False
        """Whether the call has just failed again in a worker in which it had failed before."""
        self.penalty: Penalty | None = None
        """The user's reward for the failure, after the verdict `PENALIZED`."""
        self._blamable = 0
        self._in_outage = False
        self._workers: set[int | None] = set()
        self._pauses = doubling(FIRST_PAUSE_S, LONGEST_PAUSE_S)

    async def failed(
        self, failure: Failure, samples: Sequence[int], *, repeatable: bool = True
    ) -> Verdict:
        """Decide what follows a failed try, and wait until the next one is due.

        Args:
            failure: How the try has ended.
            samples: The positions in the group of the samples that the failure concerns.
            repeatable: False if another try would repeat side effects. The call then waits without
                trying, and gets `RETRY` only if the failure turns out to be an outage.

        Raises:
            CallsKeepFailing: The job or the evaluation must end.
        """
        waits = self.retries.waits
        self.failure, self.count = failure, self.count + 1
        self.wants_fresh_worker = failure.worker is not None and failure.worker in self._workers
        self._workers.add(failure.worker)
        if self.count == 1:
            logger.info("%s\n%s", self, failure.traceback)
        if not (self.count == 2 and self.wants_fresh_worker):  # a fresh worker gets its try
            self.until_s = clock.now()
        self._blamable += not failure.blameless
        repeats = self._blamable > 1 and not self.wants_fresh_worker
        key = "" if failure.blameless else waits.section.penalty_key(timed_out=failure.timed_out)
        if key and (repeats or not repeatable):
            self._penalize(key)
            return Verdict.PENALIZED
        if key and self.count <= 2:
            # These tries end with a reward either way, so they count toward no limit on waiting.
            await asyncio.sleep(next(self._pauses))
            return Verdict.RETRY
        waits.add(self, samples)
        while not await waits.gives_up(self):
            # The last calls of an outage seem rare. So look before the pause, and let a try that
            # began in an outage have another.
            is_due = repeatable or self._in_outage
            self._in_outage = not repeatable and await waits.is_outage(self)
            await asyncio.sleep(next(self._pauses))
            if is_due or self._in_outage:
                return Verdict.RETRY
            self.until_s = clock.now()
        self.close()
        return Verdict.UNSCORED

    def stays_rare(self, is_rare: bool) -> bool:
        """Note whether the failure is rare now. Return whether it has been so for `RARE_S`."""
        self.rare_since_s = min(self.rare_since_s, clock.now()) if is_rare else math.inf
        return self.until_s - max(self.rare_since_s, self.control.works_since_s) >= RARE_S

    def input_changed(self) -> None:
        """Note that the next tries get other responses, whose first failure is no repeat."""
        self._blamable = 0

    def _penalize(self, key: str) -> None:
        """End the tries with the reward that the user has set in `key`."""
        waits = self.retries.waits
        self.penalty = getattr(waits.section, key)
        self.close()
        waits.advanced()
        waits.warn_once((self.code, key), f"{self}. Such samples get environment.{key}")

    def close(self) -> None:
        self.retries.waits.remove(self)

    def __str__(self) -> str:
        return f"{self.code} failed on {describe_prompt(self.retries.prompt)}: {self.failure.error}"


class Waits:
    """Counts the samples that wait after a failed call, and how long nothing has advanced."""

    def __init__(self, section: EnvironmentSection, events: EventSink) -> None:
        self.section, self._events = section, events
        self.samples = 0
        """The number of samples that wait."""
        self._stuck_s: float | None = None
        """The time of the first failure since the last progress, or of that progress if samples
        were waiting then."""
        self._once = Once()

    def add(self, tries: Tries, samples: Sequence[int]) -> None:
        self.samples += len(samples) - len(tries.samples)
        tries.samples = samples
        if self._stuck_s is None:
            self._stuck_s = clock.now()

    def remove(self, tries: Tries) -> None:
        self.samples -= len(tries.samples)
        tries.samples = ()

    def advanced(self) -> None:
        """Note that a new sample has been scored, or has come closer to that."""
        self._stuck_s = clock.now() if self.samples else None

    @contextlib.contextmanager
    def working(self) -> Generator[None]:
        """Mark new work on a sample that has not failed: a reply, or a call of its environment."""
        yield

    async def gives_up(self, tries: Tries) -> bool:
        """Return whether to leave the samples of `tries` unscored. Raises CallsKeepFailing."""
        raise NotImplementedError

    async def is_outage(self, tries: Tries) -> bool:
        """Return whether the failure is so common that side effects must be repeated to go on."""
        return False

    def warn_once(self, key: object, text: str) -> None:
        if self._once.first(key):
            ev.emit(self._events, ev.Warn, cause=text)

    def _stuck_for_s(self) -> float:
        return 0.0 if self._stuck_s is None else clock.now() - self._stuck_s


class TrainingWaits(Waits):
    """Gives up only rare failures, and ends the job if the others last too long."""

    def __init__(self, section: EnvironmentSection, events: EventSink, losses: Losses) -> None:
        super().__init__(section, events)
        self._losses = losses
        self._work: dict[object, float] = {}
        """When each running piece of work began, the oldest first."""
        self._waiting: Counter[str] = Counter()
        """The number of waiting calls of each code."""
        self._faults: dict[str, float] = {}
        """When the wait began, for each code whose wait has been reported."""
        self._by_group: Counter[str] = Counter()
        """The number of waiting samples of each prompt group."""
        self._later = 0
        """How many of them belong to batches after the next one."""

    def set_next_batch(self, groups: Iterable[str]) -> None:
        """Name the groups that the next batch waits for, or none if that is not yet known."""
        self._losses.next_batch = set(groups)
        self._by_group = +self._by_group
        self._later = sum(n for g, n in self._by_group.items() if not self._losses.is_next(g))

    def _count(self, group: str, samples: int) -> None:
        self._by_group[group] += samples
        if not self._losses.is_next(group):
            self._later += samples

    def add(self, tries: Tries, samples: Sequence[int]) -> None:
        self._count(tries.retries.group, len(samples) - len(tries.samples))
        self._waiting[tries.code] += not tries.samples
        super().add(tries, samples)

    def remove(self, tries: Tries) -> None:
        self._count(tries.retries.group, -len(tries.samples))
        self._waiting[tries.code] -= bool(tries.samples)
        super().remove(tries)
        if not self.samples:
            self._stuck_s = None

    def advanced(self) -> None:
        super().advanced()
        for code in [code for code in self._faults if not self._waiting[code]]:
            lost_s = clock.now() - self._faults.pop(code)
            cause = f"samples no longer wait, after {lost_s:.0f} s"
            self._report(code, ev.Verdict.CLEARED, cause, lost_s)

    @contextlib.contextmanager
    def working(self) -> Generator[None]:
        self._work[piece := object()] = clock.now()
        try:
            yield
        finally:
            del self._work[piece]
        self.advanced()

    async def gives_up(self, tries: Tries) -> bool:
        is_rare = await self._is_rare(tries)
        if tries.stays_rare(is_rare):
            if not self._losses.is_next(tries.retries.group):
                return False  # Only the next batch's allowance has been tested.
            self._give_up(tries)
            return True
        self._limit_wait(tries, is_rare)
        return False

    async def is_outage(self, tries: Tries) -> bool:
        # Code that has never scored a batch is more likely to have a bug.
        return (self._losses.proven or tries.failure.blameless) and not await self._is_rare(tries)

    async def _is_rare(self, tries: Tries) -> bool:
        """All waiting samples must fit the allowance, or an outage would use it up. That is tested
        again after the control, because other calls may fail meanwhile."""
        return self._all_fit() and await tries.control.works() and self._all_fit()

    def _all_fit(self) -> bool:
        return self._losses.allows(self.samples, self._later)

    def _give_up(self, tries: Tries) -> None:
        self._losses.add(tries.retries.group, tries.samples)
        ev.emit(
            self._events,
            ev.Unscored,
            subject=tries.code,
            cause=tries.failure.error,
            prompt=describe_prompt(tries.retries.prompt),
            samples=len(tries.samples),
        )
        self.remove(tries)
        self.advanced()

    def _limit_wait(self, tries: Tries, is_rare: bool) -> None:
        """Report a long wait, and raise CallsKeepFailing at its limit. A slow control can use up
        the limit, so a rare failure is exempt, unless the user has set one below `RARE_S`."""
        limit_s = self.section.outage_timeout_s
        if not self._losses.proven:
            limit_s = min(limit_s, SHORT_WAIT_S)
        stuck_s = self._stuck_for_s()
        is_limited = not is_rare or limit_s < RARE_S
        if is_limited and stuck_s >= limit_s and not self._is_working(stuck_s - limit_s):
            why = self._why_the_job_ends(tries, limit_s)
            raise CallsKeepFailing(why, tries.plugins, self._losses.proven)
        is_fault = stuck_s >= FAULT_S and not self._is_working(stuck_s - FAULT_S)
        if is_fault and tries.code not in self._faults:
            self._faults[tries.code] = clock.now() - stuck_s
            waits = f", and samples wait for up to {limit_s:g} s" if is_limited else ""
            cause = (
                f"they have failed for {stuck_s:.0f} s{waits}. "
                f"The last error: {tries.failure.error}"
            )
            self._report(tries.code, ev.Verdict.PERSISTENT, cause)

    def _is_working(self, overdue_s: float) -> bool:
        """Return whether work that began before the limit is still running. It has a limit of its
        own, and a long answer must not end a job in which one sample has failed."""
        return any(began_s < clock.now() - overdue_s for began_s in islice(self._work.values(), 1))

    def _why_the_job_ends(self, tries: Tries, limit_s: float) -> str:
        failure = tries.failure
        if self._losses.proven:
            waited = f"{limit_s:g} s (environment.outage_timeout_s)"
        else:
            waited = f"{limit_s:g} s, and this code has not scored a whole batch yet"
        remedies = ["Fix the code, or repair the service that it calls, and resume the job."]
        if failure.timed_out:
            remedies.append(
                "If the call needs more time, raise the limit that the error names. If the model's "
                'responses cause it, set environment.timeout_reward to a number or to "lowest".'
            )
        elif failure.blameless:
            remedies.append("If the model's responses cause it, catch it and return a reward.")
        else:
            remedies.append(
                "If the model's responses cause it, catch it and return a reward, or set "
                'environment.error_reward to a number or to "lowest".'
            )
        lines = [
            f"{tries}. No sample has been scored for {waited}. The waiting prompts are kept.",
            " ".join(remedies),
            failure.traceback.rstrip(),
        ]
        return "\n".join(filter(None, lines))

    def _report(self, code: str, verdict: ev.Verdict, cause: str, lost_s: float = 0.0) -> None:
        ev.emit(
            self._events,
            ev.Fault,
            phase=ev.Symptom.SERVICE,
            verdict=verdict,
            parts=[f"calls of {code}"],
            cause=cause,
            lost_s=round(lost_s, 3),
        )


class EvaluationWaits(Waits):
    """Waits for failed calls for `SHORT_WAIT_S` in all, and then tries none again. Training waits
    too, so a failure is given up sooner if at most `few` samples wait, and its control works."""

    def __init__(self, section: EnvironmentSection, events: EventSink, few: int) -> None:
        super().__init__(section, events)
        self._few = few
        self._left_s = min(SHORT_WAIT_S, section.outage_timeout_s)
        self._counted_s = 0.0

    def add(self, tries: Tries, samples: Sequence[int]) -> None:
        self._count_wait()
        super().add(tries, samples)

    def remove(self, tries: Tries) -> None:
        self._count_wait()
        super().remove(tries)

    async def gives_up(self, tries: Tries) -> bool:
        self._count_wait()
        if self._left_s > 0:
            return tries.stays_rare(await self._is_rare(tries))
        # Even calls that are not tried again take time to fail.
        if self._stuck_for_s() >= SHORT_WAIT_S or (tries.count == 1 and tries.failure.timed_out):
            why = f"{tries.code}: {tries.failure.error}"
            raise CallsKeepFailing(why, tries.plugins, may_pass=True)
        return True

    async def _is_rare(self, tries: Tries) -> bool:
        """The control uses up the time that is left. So it is not tested for a brief failure, nor
        after a timeout, when it might hang too."""
        lasts = tries.count > BRIEF_TRIES and not tries.failure.timed_out
        return lasts and self.samples <= self._few and await tries.control.works()

    def _count_wait(self) -> None:
        before_s, self._counted_s = self._counted_s, clock.now()
        if self.samples:
            self._left_s -= self._counted_s - before_s
