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

BLIP_S = 10.0

RESTART_S = 300.0

DOUBT_S = 90.0
"""The same for an error that does not say that a service has failed."""

KEPT_SERVICES = 256
"""Each episode may have a sandbox with its own address."""

_OWN_SANDBOX = ""
"""Stands for all addresses that only one prompt has used, which no other call could test."""

_TURNS_AWAY = (401, 402, 429, 503, 529)

_NEVER = -math.inf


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
        if exception := re.search(r"\b[A-Z]\w*(?=: )", self.error):
            kind = exception[0]
        else:
            kind = " ".join(self.error.split()[:2])
        if source_line := re.search(r" \(\S+:\d+\)$", self.error):
            kind += source_line[0]
        return kind


Control = Callable[[], Awaitable[Result]]
"""Repeats a call that has succeeded."""


@dataclass
class _Service:
    worked_s: float
    """When the newest try began that has got through."""

    control: Control | None

    owner: Hashable = None
    """The prompt that has used it, as long as there is only one."""

    answered_s: float = _NEVER
    """When a try last ended that has got through."""

    repeated_s: float = _NEVER


@dataclass
class _Operation:
    """The calls that are evidence for each other: those of a reward, a tool, or `reset`. One route
    of a server may be down while another works."""

    services: dict[str, _Service] = field(default_factory=dict)

    failing: dict[Call, None] = field(default_factory=dict)

    retry_queue: dict[Call, None] = field(default_factory=dict)

    next_retry_s: float = _NEVER

    model_errors: set[str] = field(default_factory=set)

    has_worked: bool = False

    worked_s: float = _NEVER

    worked_prompt: Hashable = None

    recovered_s: float = _NEVER

    control_failed_s: float = _NEVER

    seems_broken: bool = False

    given_up_prompt: Hashable = None

    new_failures: Counter[Hashable] = field(default_factory=Counter)

    def add_success(
        self,
        contact: Contact,
        prompt: Hashable,
        began_s: float = _NEVER,
        control: Control | None = None,
        repeated_s: float = _NEVER,
    ) -> None:
        """The try has begun at `began_s`, or at `replayed_s` if it repeats an earlier turn."""
        self.has_worked = True
        self.given_up_prompt = None
        if contact.failed or contact.denied:
            return
        worked_s = _NEVER if contact.shared else began_s

        def record(address: str) -> _Service:
            known = self.services.pop(address, _Service(worked_s, control, prompt))
            self.services[address] = _Service(
                worked_s=max(worked_s, known.worked_s),
                control=control,
                owner=prompt if known.owner == prompt else None,
                answered_s=clock.now(),
                repeated_s=max(repeated_s, known.repeated_s),
            )
            return self.services[address]

        used = [record(address) for address in contact.services]
        if any(service.owner is not None for service in used):
            record(_OWN_SANDBOX)
        while len(self.services) > KEPT_SERVICES:
            del self.services[next(iter(self.services))]

    def evidence(self, contact: Contact, prompt: Hashable) -> list[_Service]:
        unknown = _Service(_NEVER, None, prompt)
        sandboxes = self.services.get(_OWN_SANDBOX, unknown)
        found = []
        for address in contact.services:
            service = self.services.get(address, unknown)
            pool_is_newer = sandboxes.worked_s > service.worked_s
            if service.owner == prompt and pool_is_newer and self._fails_only_for(address, prompt):
                service = sandboxes
            found.append(service)
        return found

    def _fails_only_for(self, address: str, prompt: Hashable) -> bool:
        users = (call for call in self.failing if address in call._failure.contact.services)
        return all(call._prompt == prompt for call in users)


class Outages:
    """A job has one for its environment, and one for its rewards."""

    def __init__(
        self,
        limit_s: float,
        batch_samples: int,
        warn: Callable[[str], None],
        report: Callable[[str, str, float | None], None],
    ) -> None:
        self.limit_s = limit_s
        self.batch_samples = batch_samples
        self.few = max(1, int(FEW * batch_samples))
        self.warn_once = functools.cache(warn)
        self.callers: set[object] = set()
        """All that may still make a call, and so bring evidence. Includes those that wait."""
        self._warn = warn
        self._report = report
        self._operations: defaultdict[str, _Operation] = defaultdict(_Operation)
        self._reported: dict[str, tuple[_Operation, float]] = {}
        self._warned_s = _NEVER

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
        caller = object()
        self.callers.add(caller)
        try:
            yield
        finally:
            self.callers.remove(caller)

    def _announce_wait(self, name: str, operation: _Operation, waited_s: float, error: str) -> None:
        text = (
            f"has been unavailable for {waited_s:.0f} s; samples wait for up to "
            f"{self.limit_s:g} s. The last error: {error}"
        )
        if waited_s >= FAULT_S and name not in self._reported:
            self._reported[name] = operation, clock.now() - waited_s
            self._warned_s = clock.now()
            self._report(name, f"it {text}", None)
        elif waited_s >= FIRST_WARNING_S and clock.now() - self._warned_s >= waited_s / 2:
            self._warned_s = clock.now()
            self._warn(f"{name} {text}")

    def _announce_end(self, name: str, operation: _Operation) -> None:
        if name not in self._reported:
            return
        reported_operation, began_s = self._reported[name]
        if reported_operation is operation:
            del self._reported[name]
            lasted_s = clock.now() - began_s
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
        self._outages = outages
        self._name = name
        self._prompt = prompt
        self._operation = outages._operations[operation or name]
        self._part_of = part_of or Result()
        self._delays = doubling(FIRST_PAUSE_S, LONGEST_PAUSE_S)

        self._began_s = clock.now() if began_s is None else began_s
        self._tried_s = self._began_s
        self._failure = Result()
        self._failed_s = _NEVER
        self._first_failed_s = _NEVER
        self._counted = 0
        self._counted_s = _NEVER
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
            operation.add_success(contact, self._prompt, repeated_s=self._tried_s)
            return
        operation.add_success(contact, self._prompt, self._tried_s, control)
        got_through = contact.used and not contact.failed
        if got_through and self._tried_s >= operation.worked_s:
            operation.worked_s = self._tried_s
            operation.worked_prompt = self._prompt
            operation.new_failures.clear()
        if self in operation.failing:
            operation.recovered_s = clock.now()
            self._outages._announce_end(self._name, operation)
        self.has_worked = True
        self.close()

    def is_usual(self, failure: Result) -> bool:
        """Whether samples have caused such a failure before."""
        return failure.kind in self._operation.model_errors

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
        operation = self._operation
        self._failed_s = clock.now()
        if not _involves_service(failure):
            failure = await self._explain(failure)
        self._failure = failure
        if not _involves_service(failure):
            self.close()
            return await self._count(tries)

        if self not in operation.failing:
            operation.failing[self] = None
            self._first_failed_s = self._failed_s
            if failure.by_service and self._began_s > operation.worked_s:
                operation.new_failures[self._prompt] += 1
        try:
            return await self._wait(tries, harmful, certain)
        finally:
            operation.retry_queue.pop(self, None)

    def close(self) -> None:
        operation = self._operation
        operation.failing.pop(self, None)
        if not operation.failing:
            self._outages._announce_end(self._name, operation)

    async def pause(self) -> None:
        await asyncio.sleep(next(self._delays))

    async def _explain(self, failure: Result) -> Result:
        """A try without traffic can still fail because of a service. It may have got an error's
        body from a cache, or have queued behind requests that hang. So it is the service's failure
        if the service failed this call's last try, or is failing another call in the same way."""
        if failure.hung:
            await asyncio.sleep(FIRST_PAUSE_S)
            if self._failure.is_inferred and self._tried_s > self._up_s() > self._first_failed_s:
                return failure

        candidates = [self._failure]
        for other in (self._part_of, *(call._failure for call in self._operation.failing)):
            is_inferred_hang = other.hung and other.is_inferred
            if other.error == failure.error and not is_inferred_hang:
                candidates.append(other)
        for known in candidates:
            if known.by_service and known.contact.services and not known.contact.indirect:
                return replace(failure, contact=known.contact, by_service=True, is_inferred=True)
        return failure

    async def _wait(self, tries: int, harmful: bool, certain: bool) -> Verdict:
        """Wait for evidence, or for a turn to try again."""
        outages, operation = self._outages, self._operation
        waited_s = 0.0
        while True:
            await asyncio.sleep(_clamp(waited_s / 10, FIRST_POLL_S, LONGEST_POLL_S))

            if operation.recovered_s > self._tried_s:
                await self.pause()
                return Verdict.RETRY

            if self._others_get_through() and self._may_count(certain):
                self.saw_service_up = True
                outages._announce_end(self._name, operation)
                return await self._count(tries)

            waited_s = self._waited_s()
            to_test = self._service_to_test()
            is_stuck = not outages.running or waited_s >= RESTART_S

            if is_stuck and to_test is None and not certain:
                if self._is_known_model_error():
                    return await self._count(tries)
                if waited_s >= self._patience_s():
                    return self._give_up()

            if not self._may_count(certain):
                to_test = None
            has_control = to_test is not None

            if not has_control or operation.control_failed_s > clock.now() - waited_s:
                self._note_outage(waited_s, is_stuck or has_control, certain)

            if not self._may_retry(waited_s, is_stuck, has_control, harmful, certain):
                operation.retry_queue.pop(self, None)
                continue
            if not self._take_retry_slot(waited_s):
                continue
            if to_test is not None and await self._passes_control(to_test):
                continue
            return Verdict.RETRY

    def _note_outage(self, waited_s: float, is_confirmed: bool, certain: bool) -> None:
        outages, failure = self._outages, self._failure
        if waited_s >= outages.limit_s and (is_confirmed or certain):
            raise self._service_down()
        if failure.by_service or is_confirmed:
            outages._announce_wait(self._name, self._operation, waited_s, failure.error)

    def _may_retry(
        self, waited_s: float, is_stuck: bool, has_control: bool, harmful: bool, certain: bool
    ) -> bool:
        failure = self._failure
        if not harmful:
            return has_control or failure.by_service or is_stuck or failure.contact.indirect
        if certain:
            return True
        service_keeps_failing = failure.by_service and waited_s >= BLIP_S
        many_calls_fail = len(self._operation.failing) > self._outages.few
        return is_stuck and (service_keeps_failing or many_calls_fail)

    def _take_retry_slot(self, waited_s: float) -> bool:
        operation = self._operation
        operation.retry_queue.setdefault(self)
        is_first = next(iter(operation.retry_queue)) is self
        due_s = max(operation.next_retry_s, self._failed_s + FIRST_PAUSE_S)
        if not is_first or clock.now() < due_s:
            return False
        operation.next_retry_s = clock.now() + _clamp(waited_s / 2, FIRST_PAUSE_S, LONGEST_PAUSE_S)
        return True

    async def _count(self, tries: int) -> Verdict:
        """Count the failure against the sample, and end the call if it is the last of `tries`."""
        operation = self._operation
        last_outage_s = max(operation.control_failed_s, operation.recovered_s)
        if self in operation.failing and last_outage_s > self._counted_s:
            self._counted = 0
        self._counted += 1
        self._counted_s = clock.now()
        if self._counted < tries:
            await self.pause()
            return Verdict.RETRY
        self.close()
        if self._failure.by_service:
            return Verdict.UNSCORED
        operation.model_errors.add(self._failure.kind)
        return Verdict.MODEL

    def _may_count(self, certain: bool) -> bool:
        """Whether the failure can be specific to the sample."""
        if self._failure.contact.status == 429:
            since_s = max(self._first_failed_s, self._operation.recovered_s)
            return clock.now() - since_s >= RATE_LIMIT_S
        return not certain

    def _others_get_through(self) -> bool:
        """Whether another call has got through to the same services since this one failed.

        A request may hang for minutes. So when a service fails a retry, a success since the start
        of that retry is enough.
        """
        if self._has_failed_again() and self._failure.by_service:
            return self._up_s() > self._tried_s
        return self._up_s() > self._failed_s

    def _has_failed_again(self) -> bool:
        return self._failed_s > self._first_failed_s

    def _evidence(self) -> list[_Service]:
        return self._operation.evidence(self._failure.contact, self._prompt)

    def _up_s(self) -> float:
        """The last time at which all services of the failed try are known to have worked."""
        return min((service.worked_s for service in self._evidence()), default=_NEVER)

    def _waited_s(self) -> float:
        """For how long calls have been failing, and none has got through."""
        operation = self._operation
        oldest = next(iter(operation.failing), self)
        return clock.now() - max(oldest._first_failed_s, operation.recovered_s, self._up_s())

    def _service_to_test(self) -> _Service | None:
        failure, new_failures = self._failure, self._operation.new_failures
        several_prompts_fail = len(new_failures) > 2
        most_calls_fail = new_failures.total() > self._outages.batch_samples / 2
        is_observed = failure.by_service and not failure.is_inferred
        if is_observed and several_prompts_fail and most_calls_fail:
            return None
        services = self._evidence()
        if not services or not all(service.control for service in services):
            return None
        return min(services, key=lambda service: service.worked_s)

    async def _passes_control(self, service: _Service) -> bool:
        """Repeat the last call that the service has answered."""
        assert service.control is not None
        operation, control = self._operation, service.control
        began_s = clock.now()
        result = await control()
        if result.error and (result.by_service or result.kind == self._failure.kind):
            operation.control_failed_s = clock.now()
            return False
        service.control = None
        if not result.error:
            operation.add_success(result.contact, prompt=object(), began_s=began_s, control=control)
        return True

    def _is_known_model_error(self) -> bool:
        operation, failure = self._operation, self._failure
        if failure.by_service:
            return False
        if self.saw_service_up:
            return True
        if not failure.hung:
            if self.is_usual(failure):
                return True
            if self._keeps_failing(lambda service: service.repeated_s > self._first_failed_s):
                return True
        later_call_worked = operation.worked_s > self._began_s
        same_prompt_worked = operation.worked_prompt == self._prompt
        is_rare = len(operation.failing) <= self._outages.few or self._only_this_prompt_fails()
        return (later_call_worked or same_prompt_worked) and is_rare

    def _keeps_failing(self, has_worked: Callable[[_Service], bool]) -> bool:
        if self.has_worked or not self._has_failed_again():
            return False
        services = self._evidence()
        return bool(services) and all(map(has_worked, services))

    def _only_this_prompt_fails(self) -> bool:
        return all(call._prompt == self._prompt for call in self._operation.failing)

    def _patience_s(self) -> float:
        """After how long the sample is left unscored. Infinite if this is surely an outage."""
        outages, operation, failure = self._outages, self._operation, self._failure
        contact = failure.contact
        if contact.services:
            operation_has_worked = operation.worked_s > _NEVER
        else:
            operation_has_worked = operation.has_worked
        has_vanished = contact.unreachable and self._up_s() > _NEVER
        turns_away = contact.status in _TURNS_AWAY or has_vanished
        is_batch_end = not outages.running
        blip_s = min(BLIP_S, outages.limit_s)
        doubt_s = min(DOUBT_S, outages.limit_s)
        restart_s = min(RESTART_S, outages.limit_s)

        if operation_has_worked and is_batch_end and len(operation.failing) <= outages.few:
            return restart_s if turns_away else blip_s

        if is_batch_end and len(operation.failing) <= outages.batch_samples / 2:
            fails_alone = self._keeps_failing(lambda service: service.answered_s > self._began_s)
            if fails_alone and failure.hung:
                return 0.0
            if fails_alone and not failure.by_service:
                return doubt_s

        if not failure.by_service and not operation_has_worked:
            return 0.0 if operation.seems_broken else doubt_s

        if self._only_this_prompt_fails() and operation.given_up_prompt in (None, self._prompt):
            if not failure.by_service:
                return doubt_s
            if is_batch_end and not turns_away:
                return restart_s
            return outages.limit_s

        return math.inf

    def _give_up(self) -> Verdict:
        self._operation.given_up_prompt = self._prompt
        if not self._failure.by_service:
            self._operation.seems_broken = True
        self.close()
        return Verdict.UNSCORED

    def _service_down(self) -> ServiceDown:
        addresses = " and ".join(self._failure.contact.services)
        source = f", from {addresses}" if addresses else ""
        return ServiceDown(
            f"{self._name} was unavailable for {self._outages.limit_s:g} s "
            f"(environment.outage_timeout_s). The last error{source}: "
            f"{self._failure.error}. The waiting prompts are kept: repair its service, and resume "
            "the job. If the model's answers cause this error, catch it in your code and return a "
            "low reward"
        )


def _involves_service(failure: Result) -> bool:
    return failure.by_service or failure.contact.used


def _clamp(value: float, lowest: float, highest: float) -> float:
    return min(max(value, lowest), highest)
