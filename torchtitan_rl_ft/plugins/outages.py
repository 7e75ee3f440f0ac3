"""Decides whose fault a failed call of a reward or an environment is, and waits for services.

The evidence is what the call met on the network (`network.py`), and whether other calls get
through to the same service.

    the call has used no network ---------------------------------> the model's fault
    it fails again, and others get through in between
        the service has failed, or has not answered --------------> unscored
        the error is the code's own, such as an `assert` ---------> the model's fault
    no call gets through -----------------------------------------> an outage: wait, and retry

A batch's last calls have no others beside them. For a reward, the job then repeats a call that has
worked, as a *control*. An environment's calls may have side effects, so it has no controls: the
last methods of `Call` decide there.

A waiting sample keeps its group's place, so no further prompt is drawn.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
import math
import re
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Generator, Hashable
from dataclasses import dataclass, field, replace

from torchtitan_rl_ft.concurrency.repeats import doubling
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.plugins.network import Contact

FIRST_WARNING_S = 5.0
FAULT_S = 15.0
"""A wait of this length is reported as a fault of the job."""

FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.2, 5.0
FIRST_POLL_S, LONGEST_POLL_S = 0.02, 1.0

NETWORK_TRIES = 2
"""A call with a service may have met a short outage, so it gets at least this many tries."""

RATE_LIMIT_S = 90.0
"""Rate limits count per minute. For this long, HTTP 429 says nothing about a sample."""

FEW = 1 / 8
"""Of a batch. At its end, this many calls may be left unscored without any evidence."""

BLIP_S, RESTART_S = 10.0, 300.0
"""How long calls wait if no evidence can come: for a passing error, and for a service's restart."""

DOUBT_S = 90.0
"""The same for an error that does not say that a service has failed."""

KEPT_SERVICES = 256
"""Each episode may have a sandbox with its own address."""

_OWN_SANDBOX = ""
"""Stands for all addresses that only one prompt has used, which no other call could test."""

_TURNS_AWAY = (401, 402, 429, 503, 529)


class ServiceDown(Exception):
    """An outage has lasted longer than environment.outage_timeout_s."""


class Verdict(enum.Enum):
    RETRY = enum.auto()
    MODEL = enum.auto()
    """The sample has caused the failure."""

    UNSCORED = enum.auto()
    """The service has failed for this sample, or nothing shows that it has not."""


@dataclass(frozen=True)
class Result:
    """How one try of a call has ended."""

    contact: Contact = field(default_factory=Contact)
    error: str = ""
    """Empty after a success."""

    by_service: bool = False
    """The error is known to be a service's, so it is never the model's."""

    hung: bool = False
    """The job has ended the try at its time limit."""

    is_inferred: bool = False
    """The try has used no network, and has the contact of a failure that explains it."""

    @property
    def kind(self) -> str:
        """The exception's class and line, without its message, which may quote the sample."""
        name = re.search(r"\b[A-Z]\w*(?=: )", self.error)
        line = re.search(r" \(\S+:\d+\)$", self.error)
        return (name[0] if name else " ".join(self.error.split()[:2])) + (line[0] if line else "")


Control = Callable[[], Awaitable[Result]]
"""Repeats a call that has succeeded."""


@dataclass
class _Service:
    worked_s: float
    """When the newest try began that has got through."""

    control: Control | None
    owner: Hashable = None
    """The prompt that has used it, as long as there is only one."""

    answered_s: float = -math.inf
    """When a try last ended that has got through."""

    replayed_s: float = -math.inf
    """When the newest try began that has got through for an episode's earlier turn."""


@dataclass
class _Operation:
    """The calls that are evidence for each other: those of a reward, a tool, or `reset`. One route
    of a server may be down while another works."""

    services: dict[str, _Service] = field(default_factory=dict)
    failing: dict[Call, None] = field(default_factory=dict)  # without a verdict, oldest first
    line: dict[Call, None] = field(default_factory=dict)  # those that wait for a turn to try
    own_errors: set[str] = field(default_factory=set)  # kinds that samples have caused
    next_turn_s: float = -math.inf
    has_worked: bool = False  # with or without a service
    worked_s: float = -math.inf  # when the newest try began that has got through to any service
    worked_prompt: Hashable = None  # of that try
    recovered_s: float = -math.inf  # when a failing call last got through
    control_failed_s: float = -math.inf
    seems_broken: bool = False  # an error of the code's own has outlasted its wait
    given_up: Hashable = None  # the prompt left unscored without evidence since the last success

    refused: Counter[Hashable] = field(default_factory=Counter)
    """By prompt, the calls that a service has failed since a new call last got through."""

    def add_success(
        self,
        contact: Contact,
        prompt: Hashable,
        began_s: float = -math.inf,
        control: Control | None = None,
        replayed_s: float = -math.inf,
    ) -> None:
        """The try has begun at `began_s`, or at `replayed_s` if it repeats an earlier turn."""
        self.has_worked, self.given_up = True, None
        if contact.failed or contact.denied:  # the code has caught the error
            return
        worked_s = -math.inf if contact.shared else began_s  # its control, alone, may show more
        names = list(contact.services)
        for name in names:
            known = self.services.pop(name, _Service(worked_s, control, prompt))
            owner = prompt if known.owner == prompt else None
            self.services[name] = _Service(
                max(worked_s, known.worked_s),
                control,
                owner,
                answered_s=clock.now(),
                replayed_s=max(replayed_s, known.replayed_s),
            )
            if owner is not None and _OWN_SANDBOX not in names:
                names.append(_OWN_SANDBOX)
        while len(self.services) > KEPT_SERVICES:
            del self.services[next(iter(self.services))]

    def known(self, contact: Contact, prompt: Hashable) -> list[_Service]:
        """What is known about each service of a failed call."""
        unknown, found = _Service(-math.inf, None, prompt), []
        for name in contact.services:
            service = self.services.get(name, unknown)
            sandboxes = self.services.get(_OWN_SANDBOX, unknown)
            if service.owner == prompt and sandboxes.worked_s > service.worked_s:
                users = (call for call in self.failing if name in call._failure.contact.services)
                service = sandboxes if all(call._prompt == prompt for call in users) else service
            found.append(service)
        return found


class Outages:
    """A job has one for its environment, and one for its rewards."""

    def __init__(
        self,
        limit_s: float,
        batch_samples: int,
        warn: Callable[[str], None],
        report: Callable[[str, str, float | None], None],
    ) -> None:
        """`report` gets the name of the waiting code and a sentence when an outage begins, and also
        its duration when it ends."""
        self.limit_s, self.batch_samples = limit_s, batch_samples
        self._warn, self.warn_once, self._report = warn, functools.cache(warn), report
        self.few = max(1, int(FEW * batch_samples))
        self.callers: set[object] = set()
        """All that may still make a call, and so bring evidence. Includes those that wait."""
        self._operations: defaultdict[str, _Operation] = defaultdict(_Operation)
        self._down: dict[str, tuple[_Operation, float]] = {}  # by name, with the outage's start
        self._warned_s = -math.inf

    @property
    def waits(self) -> int:
        """The number of calls that wait for a service."""
        return sum(len(operation.failing) for operation in self._operations.values())

    @property
    def running(self) -> int:
        """The number of callers that do not wait."""
        return max(0, len(self.callers) - self.waits)

    @contextlib.contextmanager
    def expecting(self) -> Generator[None]:
        self.callers.add(caller := object())
        try:
            yield
        finally:
            self.callers.remove(caller)

    def _still_down(self, name: str, operation: _Operation, waited_s: float, error: str) -> None:
        text = (
            f"has been unavailable for {waited_s:.0f} s; samples wait for up to "
            f"{self.limit_s:g} s. The last error: {error}"
        )
        if waited_s >= FAULT_S and name not in self._down:
            self._down[name] = operation, clock.now() - waited_s
            self._warned_s = clock.now()
            self._report(name, f"it {text}", None)
        elif waited_s >= FIRST_WARNING_S and clock.now() - self._warned_s >= waited_s / 2:
            self._warned_s = clock.now()
            self._warn(f"{name} {text}")

    def _is_over(self, name: str, operation: _Operation) -> None:
        if name in self._down and self._down[name][0] is operation:
            lasted_s = clock.now() - self._down.pop(name)[1]
            self._report(name, f"samples no longer wait for it, after {lasted_s:.0f} s", lasted_s)


class Call:
    """One call of the user's code, over all its tries.

    Create it when the first try begins, and call `begin` for each later one. Tell it how each try
    has ended, with `succeeded` or `failed`. Call `close` if you stop trying for another reason.
    """

    def __init__(
        self,
        outages: Outages,
        name: str,
        prompt: Hashable,
        operation: str = "",
        began_s: float | None = None,
        part_of: Result | None = None,
    ) -> None:
        """`name` is the key that names the code. `began_s` is for a first try that is under way.
        `part_of` is the failure of a call that had this sample among others."""
        self._outages, self._name, self._prompt = outages, name, prompt
        self._operation = outages._operations[operation or name]
        self._began_s = self._tried_s = clock.now() if began_s is None else began_s
        self._first_failed_s = self._failed_s = self._counted_s = -math.inf
        self._failure, self._part_of = Result(), part_of or Result()
        self._pauses = doubling(FIRST_PAUSE_S, LONGEST_PAUSE_S)
        self._counted = 0  # failures that count against the sample
        self.has_worked = False
        self.saw_service_up = False
        """Whether another call has got through after a failure of this one."""

    @property
    def others_worked(self) -> bool:
        """Whether a call that began after this one has got through to the same services."""
        return self._up_s() > self._began_s

    def begin(self) -> None:
        self._tried_s = clock.now()

    def succeeded(self, contact: Contact, control: Control | None = None) -> None:
        operation = self._operation
        if self.has_worked and self not in operation.failing:
            # The service may still fail the turn that the replay is for.
            operation.add_success(contact, self._prompt, replayed_s=self._tried_s)
            return
        operation.add_success(contact, self._prompt, self._tried_s, control)
        if contact.used and not contact.failed and self._tried_s >= operation.worked_s:
            operation.worked_s, operation.worked_prompt = self._tried_s, self._prompt
            operation.refused.clear()
        if self in operation.failing:
            operation.recovered_s = clock.now()
            self._outages._is_over(self._name, operation)
        self.has_worked = True
        self.close()

    def is_usual(self, failure: Result) -> bool:
        """Whether samples have caused such a failure before."""
        return failure.kind in self._operation.own_errors

    async def failed(
        self, failure: Result, tries: int, *, harmful: bool = False, certain: bool = False
    ) -> Verdict:
        """Decide about a failed try, which may mean waiting. RETRY comes when the next try is due.

        Args:
            failure: How the try has ended.
            tries: How many failures must count against the sample before the verdict is final.
            harmful: A retry repeats side effects, so only an outage justifies one.
            certain: No sample can cause this failure, so it is an outage until it ends.

        Raises:
            ServiceDown: The outage has lasted for the job's limit.
        """
        self._failed_s = clock.now()
        if not (failure.by_service or failure.contact.used):
            failure = await self._explain(failure)
        self._failure = failure
        if not (failure.by_service or failure.contact.used):
            self.close()
            return await self._count(tries)
        if self not in self._operation.failing:
            self._operation.failing[self] = None
            self._first_failed_s = self._failed_s
            if failure.by_service and self._began_s > self._operation.worked_s:
                self._operation.refused[self._prompt] += 1
        try:
            return await self._wait(tries, harmful, certain)
        finally:
            self._operation.line.pop(self, None)

    def close(self) -> None:
        operation = self._operation
        operation.failing.pop(self, None)
        if not operation.failing:
            self._outages._is_over(self._name, operation)

    async def pause(self) -> None:
        await asyncio.sleep(next(self._pauses))

    async def _explain(self, failure: Result) -> Result:
        """A try without traffic can still fail because of a service. It may have got an error's
        body from a cache, or have queued behind requests that hang. So it is the service's failure
        if the service failed this call's last try, or is failing another call in the same way."""
        if failure.hung:  # calls that began together reach their limits together
            await asyncio.sleep(FIRST_PAUSE_S)
            if self._failure.is_inferred and self._tried_s > self._up_s() > self._first_failed_s:
                return failure  # it hangs although the service works again
        others = (self._part_of, *(call._failure for call in self._operation.failing))
        observed = (each for each in others if not (each.hung and each.is_inferred))
        for known in (self._failure, *(each for each in observed if each.error == failure.error)):
            if known.by_service and known.contact.services and not known.contact.indirect:
                return replace(failure, contact=known.contact, by_service=True, is_inferred=True)
        return failure

    async def _wait(self, tries: int, harmful: bool, certain: bool) -> Verdict:
        """Wait for evidence, or for a turn to try again."""
        outages, operation, failure = self._outages, self._operation, self._failure
        waited_s = 0.0
        while True:
            await asyncio.sleep(min(max(waited_s / 10, FIRST_POLL_S), LONGEST_POLL_S))
            if operation.recovered_s > self._tried_s:  # the service has failed for others too
                await self.pause()
                return Verdict.RETRY
            if self._others_get_through() and self._may_count(certain):
                self.saw_service_up = True
                outages._is_over(self._name, operation)
                return await self._count(tries)

            waited_s, to_test = self._waited_s(), self._to_test()
            # Calls that are still to come may need the workers that the failing ones hold.
            is_stuck = not outages.running or waited_s >= RESTART_S
            if is_stuck and not (to_test or certain):
                if self._is_own_error():
                    return await self._count(tries)
                if waited_s >= self._patience_s():
                    return self._give_up()
            if not self._may_count(certain):
                to_test = None
            if to_test is None or operation.control_failed_s > clock.now() - waited_s:
                if waited_s >= outages.limit_s and (is_stuck or to_test or certain):
                    raise self._down()
                if failure.by_service or is_stuck or to_test:  # or evidence is still to come
                    outages._still_down(self._name, operation, waited_s, failure.error)

            if harmful:
                lasts = failure.by_service and waited_s >= BLIP_S
                may_try = certain or (is_stuck and (lasts or len(operation.failing) > outages.few))
            else:
                may_try = any((to_test, failure.by_service, is_stuck, failure.contact.indirect))
            if not may_try:
                operation.line.pop(self, None)
                continue
            if not self._has_turn(waited_s):
                continue
            if to_test is None or not await self._passes_control(to_test):
                return Verdict.RETRY

    async def _count(self, tries: int) -> Verdict:
        """Count the failure against the sample, and end the call if it is the last of `tries`."""
        operation = self._operation
        unsteady_s = max(operation.control_failed_s, operation.recovered_s)
        if self in operation.failing and unsteady_s > self._counted_s:
            self._counted = 0
        self._counted, self._counted_s = self._counted + 1, clock.now()
        if self._counted < tries:
            await self.pause()
            return Verdict.RETRY
        self.close()
        if self._failure.by_service:
            return Verdict.UNSCORED
        operation.own_errors.add(self._failure.kind)
        return Verdict.MODEL

    def _others_get_through(self) -> bool:
        """Whether another call has got through to the same services since this one failed.

        A request may hang for minutes. So when a service fails a retry, a success since the start
        of that retry is enough.
        """
        is_enough = self._has_failed_again() and self._failure.by_service
        return self._up_s() > (self._tried_s if is_enough else self._failed_s)

    def _has_failed_again(self) -> bool:
        return self._failed_s > self._first_failed_s

    def _up_s(self) -> float:
        """The last time at which all services of the failed try are known to have worked."""
        known = self._operation.known(self._failure.contact, self._prompt)
        return min((each.worked_s for each in known), default=-math.inf)

    def _to_test(self) -> _Service | None:
        """The failed try's service with the oldest evidence, if all of them have a control."""
        failure, refused = self._failure, self._operation.refused
        new_calls_fail = len(refused) > 2 and refused.total() > self._outages.batch_samples / 2
        if failure.by_service and new_calls_fail and not failure.is_inferred:
            return None  # a gateway may answer a control from its cache
        known = self._operation.known(failure.contact, self._prompt)
        if not known or not all(each.control for each in known):
            return None
        return min(known, key=lambda each: each.worked_s)

    def _may_count(self, certain: bool) -> bool:
        """Whether the failure can be specific to the sample."""
        if self._failure.contact.status == 429:
            since_s = max(self._first_failed_s, self._operation.recovered_s)
            return clock.now() - since_s >= RATE_LIMIT_S
        return not certain

    def _waited_s(self) -> float:
        """For how long calls have been failing, and none has got through."""
        operation = self._operation
        oldest = next(iter(operation.failing), self)
        return clock.now() - max(oldest._first_failed_s, operation.recovered_s, self._up_s())

    def _has_turn(self, waited_s: float) -> bool:
        """While nothing works, calls try one at a time, so that few are repeated."""
        operation = self._operation
        operation.line.setdefault(self)
        due_s = max(operation.next_turn_s, self._failed_s + FIRST_PAUSE_S)
        if next(iter(operation.line)) is not self or clock.now() < due_s:
            return False
        operation.next_turn_s = clock.now() + min(max(waited_s / 2, FIRST_PAUSE_S), LONGEST_PAUSE_S)
        return True

    async def _passes_control(self, service: _Service) -> bool:
        """Repeat the last call that the service has answered."""
        assert service.control is not None
        operation, control, began_s = self._operation, service.control, clock.now()
        result = await control()
        if result.error and (result.by_service or result.kind == self._failure.kind):
            operation.control_failed_s = clock.now()
            return False
        service.control = None  # unless it gets through: the code may have a cache, or state
        if not result.error:
            operation.add_success(result.contact, prompt=object(), began_s=began_s, control=control)
        return True

    # The methods below are the last resort. They decide if no other call can run and there is no
    # control, so that waiting would bring no evidence.

    def _is_own_error(self) -> bool:
        """Whether earlier evidence shows that a sample causes this error."""
        operation, failure = self._operation, self._failure
        if failure.by_service:
            return False
        if self.saw_service_up or (self.is_usual(failure) and not failure.hung):
            return True
        since_s = self._first_failed_s
        if not failure.hung and self._repeats_despite(lambda each: each.replayed_s > since_s):
            return True  # the episode's earlier turns have worked again
        beside_it = operation.worked_s > self._began_s or operation.worked_prompt == self._prompt
        return beside_it and (len(operation.failing) <= self._outages.few or self._is_one_prompt())

    def _repeats_despite(self, has_worked: Callable[[_Service], bool]) -> bool:
        """Whether this call has only failed, although each of its services `has_worked`."""
        known = self._operation.known(self._failure.contact, self._prompt)
        repeats = self._has_failed_again() and not self.has_worked
        return repeats and bool(known) and all(map(has_worked, known))

    def _patience_s(self) -> float:
        """After how long the sample is left unscored. Infinite if this is surely an outage."""
        operation, contact, limit_s = self._operation, self._failure.contact, self._outages.limit_s
        has_worked = operation.worked_s > -math.inf if contact.services else operation.has_worked
        was_up = self._up_s() > -math.inf
        turned_away = contact.status in _TURNS_AWAY or (was_up and contact.unreachable)
        is_last, is_unclear = not self._outages.running, not self._failure.by_service
        if has_worked and is_last and len(operation.failing) <= self._outages.few:
            # A batch's last few calls must not hold up the step for long.
            return min(RESTART_S if turned_away else BLIP_S, limit_s)
        is_part = is_last and len(operation.failing) <= self._outages.batch_samples / 2
        if is_part and self._repeats_despite(lambda each: each.answered_s > self._began_s):
            # Programs that loop in a sandbox end last, and may be more than a few.
            if self._failure.hung:
                return 0.0
            if is_unclear:
                return min(DOUBT_S, limit_s)
        if is_unclear and not has_worked:  # more likely a bug, so it is waited for only once
            return 0.0 if operation.seems_broken else min(DOUBT_S, limit_s)
        if self._is_one_prompt() and operation.given_up in (None, self._prompt):
            # This prompt may be the cause. If the next one fails too, it is an outage.
            if is_unclear:
                return min(DOUBT_S, limit_s)
            return min(RESTART_S, limit_s) if is_last and not turned_away else limit_s
        return math.inf

    def _give_up(self) -> Verdict:
        self._operation.given_up = self._prompt
        self._operation.seems_broken |= not self._failure.by_service
        self.close()
        return Verdict.UNSCORED

    def _is_one_prompt(self) -> bool:
        return all(call._prompt == self._prompt for call in self._operation.failing)

    def _down(self) -> ServiceDown:
        where = " and ".join(self._failure.contact.services)
        return ServiceDown(
            f"{self._name} was unavailable for {self._outages.limit_s:g} s "
            f"(environment.outage_timeout_s). The last error{where and f', from {where}'}: "
            f"{self._failure.error}. The waiting prompts are kept: repair its service, and resume "
            "the job. If the model's answers cause this error, catch it in your code and return a "
            "low reward"
        )
