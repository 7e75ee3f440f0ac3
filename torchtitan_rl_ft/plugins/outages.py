"""Decides whose fault a failed call of a reward or an environment is, and waits out outages.

Users' code often depends on a service, such as a sandbox or a judge. If the model's response has
caused a failure, the sample should be penalized. If the service has caused it, a penalty would be a
wrong reward. The exception alone does not tell these apart, so this module uses two facts: what the
call met on the network (`network.py`), and whether other calls *get through* to the same service,
which means that they use it and succeed.

    the failed call used no network ------------------------------> the model's fault
    it fails again, although other calls get through in between
        the service has failed, or has not answered --------------> the sample is unscored
        the service has answered, and the user's code raised -----> the model's fault
    no call gets through -----------------------------------------> an outage: wait, and retry

At the end of a batch, no other calls are left to compare with. For a reward, the job then tests the
service with a *control*: it repeats a call that has worked, and discards the score. An environment
has no controls, because its calls may have side effects. Without a control, the last methods of
`Call` decide from earlier evidence and from time limits.

A sample that waits keeps its prompt group open, so an outage consumes no further prompts.

Start reading at `Call.failed`. Its main callers are `rewards/culprits.py` for rewards, and
`rollout/environment_episode.py` for environments. They create a `Call` for each call of the user's
code, and all of a job's calls share their evidence through `Outages`.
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
"""The user gets the first warning when calls have waited this long for a service."""

FAULT_S = 15.0
"""When calls have waited this long for a service, the outage is reported as a fault of the job."""

FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.2, 5.0
"""The delay before a retry starts at the first value, and grows up to the second."""

FIRST_POLL_S, LONGEST_POLL_S = 0.02, 1.0
"""A failed call checks whether its service works for other calls, at intervals that grow between
these two values."""

NETWORK_TRIES = 2
"""A call that uses a service gets at least this many tries, as one may meet a short outage."""

RATE_LIMIT_S = 90.0
"""For this long, HTTP 429 does not use up a sample's tries, because rate limits apply per
minute."""

FEW = 1 / 8
"""Up to this share of a batch counts as "a few" calls. If only a few calls still fail at the end of
a batch, their samples may be left unscored without evidence, so that the step can go on."""

BLIP_S = 10.0
"""If no other call can show whether a service works, failing calls wait this long for a brief error
of the service to pass."""

RESTART_S = 300.0
"""If no other call can show whether a service works, failing calls wait this long for a service
that may be restarting."""

DOUBT_S = 90.0
"""If no other call can show whether a service works, failing calls wait this long after an error
that the service may or may not have caused."""

KEPT_SERVICES = 256
"""An operation remembers at most this many addresses, since each episode may use a new sandbox."""

_OWN_SANDBOX = ""
"""This key of `_Operation.services` pools the evidence of all addresses that only one prompt has
used. No other prompt can test such an address, so they count as one service."""

_TURNS_AWAY = (401, 402, 429, 503, 529)
"""With these HTTP statuses, a service rejects requests whatever their content."""

_NEVER = -math.inf
"""This is the time of an event that has not happened. It is earlier than any real time."""


class ServiceDown(Exception):
    """A service has been unavailable for longer than `environment.outage_timeout_s`."""


class Verdict(enum.Enum):
    """Tells the caller of `Call.failed` what to do after a failed try."""

    RETRY = enum.auto()
    """Try the call again now. Any waiting has already happened."""

    MODEL = enum.auto()
    """Stop trying, and treat the failure as caused by the model's response."""

    UNSCORED = enum.auto()
    """Stop trying, and leave the sample without a reward, because a service may be at fault."""


@dataclass(frozen=True)
class Result:
    """Describes how one try of a call has ended."""

    contact: Contact = field(default_factory=Contact)
    """The services that the try has used, and how they have answered."""

    error: str = ""
    """The error message, or an empty string if the try has succeeded."""

    by_service: bool = False
    """True if a service is known to have caused the error. The model is then never blamed."""

    hung: bool = False
    """True if the job has ended the try because it reached its time limit."""

    is_inferred: bool = False
    """True if the try itself used no network, and `Call._explain` has copied `contact` from another
    failure that accounts for this one."""

    @property
    def kind(self) -> str:
        """Return the exception's class and source line, by which two errors count as the same.

        The message is left out, because it may quote the sample. An error that names no class is
        identified by its first two words.
        """
        if exception := re.search(r"\b[A-Z]\w*(?=: )", self.error):
            kind = exception[0]
        else:
            kind = " ".join(self.error.split()[:2])
        if source_line := re.search(r" \(\S+:\d+\)$", self.error):
            kind += source_line[0]
        return kind


Control = Callable[[], Awaitable[Result]]
"""A control repeats a call that has succeeded before, to test whether its service still works."""


@dataclass
class _Service:
    """Holds the evidence that the service at one address works."""

    worked_s: float
    """The start time of the newest try that used this service and succeeded. The start counts, and
    not the end, because a slow answer may have been computed before an outage began."""

    control: Control | None
    """Repeats the last successful call to this service, to test that it is up. It is None if that
    call cannot serve as a test."""

    owner: Hashable = None
    """The only prompt that has used this address, or None once several prompts have."""

    answered_s: float = _NEVER
    """The last time at which a try that used this service ended in success."""

    repeated_s: float = _NEVER
    """The start time of the newest successful try in which a recovering episode repeated an earlier
    turn. That is weaker evidence than `worked_s`, because the service may still fail on new
    turns."""


@dataclass
class _Operation:
    """Holds the shared state of all calls of one reward, tool or method of an environment.

    Only calls of the same operation are evidence for each other, because one route of a server may
    be down while another works.
    """

    services: dict[str, _Service] = field(default_factory=dict)
    """The evidence for each address (host:port). The most recently used address comes last."""

    failing: dict[Call, None] = field(default_factory=dict)
    """The calls that have failed with a service and have no final verdict yet, oldest first."""

    retry_queue: dict[Call, None] = field(default_factory=dict)
    """The failing calls that want to try again. In an outage, only the first of them may do so."""

    next_retry_s: float = _NEVER
    """The earliest time at which the first call in `retry_queue` may try again."""

    model_errors: set[str] = field(default_factory=set)
    """The kinds of error (`Result.kind`) for which the model has been blamed before. If no call can
    test the service, another error of such a kind is blamed on the model too."""

    has_worked: bool = False
    """True once any call has succeeded, whether or not it used a service."""

    worked_s: float = _NEVER
    """The start time of the newest try that used any service and succeeded."""

    worked_prompt: Hashable = None
    """The prompt of the newest try that used any service and succeeded."""

    recovered_s: float = _NEVER
    """The last time at which a call in `failing` succeeded on a retry."""

    control_failed_s: float = _NEVER
    """The last time at which a control (the repeat of a call that had worked) failed, which shows
    that its service was down."""

    seems_broken: bool = False
    """True once a call was given up for an error that no service is known to have caused. Until a
    call works, later errors of that sort are taken for a bug, and are not waited for."""

    given_up_prompt: Hashable = None
    """The last prompt with a sample left unscored because nothing showed whether its service works.
    If another prompt fails next, that is taken for an outage. Any success resets it."""

    new_failures: Counter[Hashable] = field(default_factory=Counter)
    """For each prompt, the number of calls that began after the last successful call to a service,
    and that a service has failed. High counts show an outage even if a control passes, so controls
    do not reset them."""

    def add_success(
        self,
        contact: Contact,
        prompt: Hashable,
        began_s: float = _NEVER,
        control: Control | None = None,
        repeated_s: float = _NEVER,
    ) -> None:
        """Record a successful try as evidence that the services in `contact` work.

        Args:
            contact: What the try has met on the network.
            prompt: Identifies the try's prompt.
            began_s: The start time of the try, unless it repeats an earlier turn of an episode.
            control: Repeats this call, if that is safe.
            repeated_s: The start time of the try, if it repeats an earlier turn of an episode.
        """
        self.has_worked = True
        self.given_up_prompt = None
        if contact.failed or contact.denied:
            # The service has failed, and the try succeeded only because the code caught the error.
            return
        # The observed traffic may belong to another call that ran at the same time, so it does not
        # prove that this try reached the service. The control is still kept, because it may later
        # run alone, and then give clear evidence.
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
        """Return the evidence for each address that a failed try of `prompt` has used.

        An address that no other prompt has used may be a sandbox of this prompt alone. The pooled
        evidence of all such sandboxes then stands in for it, if that evidence is newer.
        """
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
        """Return whether all failing calls that have used `address` belong to `prompt`."""
        users = (call for call in self.failing if address in call._failure.contact.services)
        return all(call._prompt == prompt for call in users)


class Outages:
    """Holds the evidence that calls share about services, and tells the user about outages.

    A job has one instance for its environment, and one for its rewards.

    Args:
        limit_s: How long an outage may last before the waiting calls raise `ServiceDown`.
        batch_samples: The number of samples in a batch.
        warn: Shows a warning to the user.
        report: Records an outage as a fault of the job. It gets the name of the waiting code, a
            sentence for the user, and a duration. The duration is None when the outage begins, and
            the outage's length in seconds when it ends.
    """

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
        """The episodes and scoring tasks that may still make a call, and so bring new evidence.
        This includes those that are waiting for a service."""
        self._warn = warn
        self._report = report
        self._operations: defaultdict[str, _Operation] = defaultdict(_Operation)
        self._reported: dict[str, tuple[_Operation, float]] = {}
        """The operation and start time of each reported outage, by the name of the waiting code."""
        self._warned_s = _NEVER

    @property
    def waits(self) -> int:
        """The number of calls that have failed with a service, and have no final verdict yet."""
        return sum(len(operation.failing) for operation in self._operations.values())

    @property
    def running(self) -> int:
        """The number of callers that are not waiting for a service, and so can bring evidence."""
        return max(0, len(self.callers) - self.waits)

    @contextlib.contextmanager
    def expecting(self) -> Generator[None]:
        """Declare that the enclosed block leads to further calls, so that failing calls wait for
        those to show whether their service works."""
        caller = object()
        self.callers.add(caller)
        try:
            yield
        finally:
            self.callers.remove(caller)

    def _announce_wait(self, name: str, operation: _Operation, waited_s: float, error: str) -> None:
        """Tell the user that the code called `name` is still waiting for its service.

        A wait of `FAULT_S` is reported once as a fault. Warnings come at growing intervals.
        """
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
        """Report that an outage has ended, if its start was reported for this operation."""
        if name not in self._reported:
            return
        reported_operation, began_s = self._reported[name]
        if reported_operation is operation:
            del self._reported[name]
            lasted_s = clock.now() - began_s
            self._report(name, f"samples no longer wait for it, after {lasted_s:.0f} s", lasted_s)


class Call:
    """Follows one call of the user's code over all its tries, and decides about each failure.

    The caller runs the user's code itself. It creates a `Call` when the first try begins, and calls
    `begin` before each later try. It reports the end of each try with `succeeded` or `failed`. If
    it stops trying for any other reason, it must call `close`.

    Args:
        outages: The evidence that this call shares with the others.
        name: Names the user's code in messages, usually by its configuration key.
        prompt: Identifies the prompt, so that a bad prompt can be told from an outage.
        operation: Names the set of calls that are evidence for each other. The default is `name`.
        began_s: The start time of the first try, if it began before this object was created.
        part_of: The failure of an earlier call that had this sample among several others.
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
        """The start time of the first try."""
        self._tried_s = self._began_s
        """The start time of the latest try."""
        self._failure = Result()
        """The result of the latest try that failed."""
        self._failed_s = _NEVER
        """The time at which the latest failed try ended."""
        self._first_failed_s = _NEVER
        """The time of the first failure that involved a service, since which this call has been in
        `_Operation.failing`."""
        self._counted = 0
        """The number of failures that count against the sample, because no outage explains them."""
        self._counted_s = _NEVER
        """The last time at which a failure was counted against the sample."""
        self.has_worked = False
        """True once a try has succeeded. An episode that recovers may still repeat the call."""
        self.saw_service_up = False
        """True once another call has got through to the same services after this call failed."""

    @property
    def others_worked(self) -> bool:
        """Whether a call that began after this one has got through to the same services."""
        return self._up_s() > self._began_s

    def begin(self) -> None:
        """Record that another try begins now."""
        self._tried_s = clock.now()

    def succeeded(self, contact: Contact, control: Control | None = None) -> None:
        """Record that the current try has succeeded, which is evidence for the calls that wait.

        Args:
            contact: What the try has met on the network.
            control: Repeats this call, so that the job can test the service later. Leave it out if
                the call may have side effects.
        """
        operation = self._operation
        if self.has_worked and self not in operation.failing:
            # A recovering episode has repeated an earlier turn. That does not show that the service
            # would answer the later turn on which the episode failed.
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
        """Return whether the model has been blamed for this kind of error before."""
        return failure.kind in self._operation.model_errors

    async def failed(
        self, failure: Result, tries: int, *, harmful: bool = False, certain: bool = False
    ) -> Verdict:
        """Record that the current try has failed, and decide what the caller should do next.

        A failure that involves no service counts against the sample at once. Otherwise this method
        waits until there is evidence about the service, or until the next try is due. In an outage,
        that can take minutes.

        Args:
            failure: How the try has ended.
            tries: How many failures must count against the sample before the verdict is final.
                Failures during an outage do not count.
            harmful: True if a retry repeats side effects, so that only an outage justifies one.
            certain: True if no sample can cause this failure, so that it must be an outage.

        Returns:
            `RETRY` when the next try is due. `MODEL` and `UNSCORED` are final, and close the call.

        Raises:
            ServiceDown: The outage has lasted for `environment.outage_timeout_s`.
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
        """Stop counting this call as waiting. If it was the last one, report the outage's end."""
        operation = self._operation
        operation.failing.pop(self, None)
        if not operation.failing:
            self._outages._announce_end(self._name, operation)

    async def pause(self) -> None:
        """Sleep before a retry. The delay doubles each time, up to `LONGEST_PAUSE_S`."""
        await asyncio.sleep(next(self._delays))

    async def _explain(self, failure: Result) -> Result:
        """Attribute a failure without network traffic to a service, if another failure explains it.

        Such a try may have got a service's error from a cache, or may have queued behind requests
        that hang. So the service is at fault if it failed this call's previous try, or if it is
        failing another call with the same error.

        Returns:
            A copy of `failure` that is marked as the service's, or else `failure` itself.
        """
        if failure.hung:
            # Calls that began together time out together, so let the others report their failures.
            await asyncio.sleep(FIRST_PAUSE_S)
            if self._failure.is_inferred and self._tried_s > self._up_s() > self._first_failed_s:
                # The service worked again before this try began, so it cannot explain this hang.
                return failure

        candidates = [self._failure]
        for other in (self._part_of, *(call._failure for call in self._operation.failing)):
            # A hang that was only inferred is no evidence, or local hangs could excuse each other.
            is_inferred_hang = other.hung and other.is_inferred
            if other.error == failure.error and not is_inferred_hang:
                candidates.append(other)
        for known in candidates:
            if known.by_service and known.contact.services and not known.contact.indirect:
                return replace(failure, contact=known.contact, by_service=True, is_inferred=True)
        return failure

    async def _wait(self, tries: int, harmful: bool, certain: bool) -> Verdict:
        """Poll the shared evidence until it decides about the failure, or until a retry is due.

        The arguments and the result are those of `failed`. The order of the steps matters: evidence
        from other calls comes before any guess, and a retry comes last.
        """
        outages, operation = self._outages, self._operation
        waited_s = 0.0
        while True:
            await asyncio.sleep(_clamp(waited_s / 10, FIRST_POLL_S, LONGEST_POLL_S))

            # 1. If another failing call has succeeded since this try began, the service was down
            # and is back. This failure then says nothing about the sample.
            if operation.recovered_s > self._tried_s:
                await self.pause()
                return Verdict.RETRY

            # 2. If the service works for other calls, this failure is specific to the sample.
            if self._others_get_through() and self._may_count(certain):
                self.saw_service_up = True
                outages._announce_end(self._name, operation)
                return await self._count(tries)

            waited_s = self._waited_s()
            to_test = self._service_to_test()
            # The wait is stuck if no other call can bring evidence. After a long wait that is also
            # assumed, because the other calls may need the workers that the failing calls hold.
            is_stuck = not outages.running or waited_s >= RESTART_S

            # 3. If neither another call nor a control can show whether the service works, decide
            # from earlier evidence and from the time waited.
            if is_stuck and to_test is None and not certain:
                if self._is_known_model_error():
                    return await self._count(tries)
                if waited_s >= self._patience_s():
                    return self._give_up()

            # A control is of no use while the failure could not count against the sample anyway.
            if not self._may_count(certain):
                to_test = None
            has_control = to_test is not None

            # 4. Treat the wait as an outage, unless a control can still show that the service
            # works, and none has failed during this wait.
            if not has_control or operation.control_failed_s > clock.now() - waited_s:
                self._note_outage(waited_s, is_stuck or has_control, certain)

            # 5. When this call is first in the queue, test the service with a control or a retry.
            if not self._may_retry(waited_s, is_stuck, has_control, harmful, certain):
                operation.retry_queue.pop(self, None)
                continue
            if not self._take_retry_slot(waited_s):
                continue
            if to_test is not None and await self._passes_control(to_test):
                # The next pass of this loop finds any evidence that the control has brought.
                continue
            return Verdict.RETRY

    def _note_outage(self, waited_s: float, is_confirmed: bool, certain: bool) -> None:
        """Tell the user about the ongoing wait, or raise `ServiceDown` once it has lasted for
        `environment.outage_timeout_s`.

        Args:
            waited_s: How long no call has got through.
            is_confirmed: True if a control has failed, or if no more evidence can come. Otherwise
                other calls may still show that the service works.
            certain: True if no sample can cause this failure.
        """
        outages, failure = self._outages, self._failure
        if waited_s >= outages.limit_s and (is_confirmed or certain):
            raise self._service_down()
        if failure.by_service or is_confirmed:
            outages._announce_wait(self._name, self._operation, waited_s, failure.error)

    def _may_retry(
        self, waited_s: float, is_stuck: bool, has_control: bool, harmful: bool, certain: bool
    ) -> bool:
        """Return whether this call should test the service, instead of waiting for other calls.

        An ordinary call does so if it has a control, if the service has failed, if no other call
        can bring evidence (`is_stuck`), or if the observed traffic may not have been its own. A
        `harmful` call repeats side effects, so it tries again only when there are signs of an
        outage.
        """
        failure = self._failure
        if not harmful:
            return has_control or failure.by_service or is_stuck or failure.contact.indirect
        if certain:
            return True
        service_keeps_failing = failure.by_service and waited_s >= BLIP_S
        many_calls_fail = len(self._operation.failing) > self._outages.few
        return is_stuck and (service_keeps_failing or many_calls_fail)

    def _take_retry_slot(self, waited_s: float) -> bool:
        """Join the operation's retry queue, and return whether this call may try again now.

        During an outage, the calls take turns at growing intervals, so that few are repeated.
        """
        operation = self._operation
        operation.retry_queue.setdefault(self)
        is_first = next(iter(operation.retry_queue)) is self
        due_s = max(operation.next_retry_s, self._failed_s + FIRST_PAUSE_S)
        if not is_first or clock.now() < due_s:
            return False
        operation.next_retry_s = clock.now() + _clamp(waited_s / 2, FIRST_PAUSE_S, LONGEST_PAUSE_S)
        return True

    async def _count(self, tries: int) -> Verdict:
        """Count the latest failure against the sample, and return `RETRY` until `tries` failures
        have counted.

        The sample is then left unscored if a service caused that failure. Otherwise the model is
        blamed.
        """
        operation = self._operation
        last_outage_s = max(operation.control_failed_s, operation.recovered_s)
        if self in operation.failing and last_outage_s > self._counted_s:
            # The service has been down since the last counted failure, so the count starts again.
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
        """Return whether the failure may use up one of the sample's tries, if the service works for
        others.

        HTTP 429 counts only after `RATE_LIMIT_S` in which no waiting call has recovered. Any other
        failure counts unless it is `certain` to be an outage.
        """
        if self._failure.contact.status == 429:
            since_s = max(self._first_failed_s, self._operation.recovered_s)
            return clock.now() - since_s >= RATE_LIMIT_S
        return not certain

    def _others_get_through(self) -> bool:
        """Return whether another call has got through to the same services since this one failed.

        If a service has failed a retry, it is enough that the other call began after that retry
        did. The retry may have hung for minutes, during which all other calls have ended.
        """
        if self._has_failed_again() and self._failure.by_service:
            return self._up_s() > self._tried_s
        return self._up_s() > self._failed_s

    def _has_failed_again(self) -> bool:
        return self._failed_s > self._first_failed_s

    def _evidence(self) -> list[_Service]:
        """Return the evidence for each service that this call's latest failed try has used."""
        return self._operation.evidence(self._failure.contact, self._prompt)

    def _up_s(self) -> float:
        """Return when the failed try's services were last known to work. The oldest one counts."""
        return min((service.worked_s for service in self._evidence()), default=_NEVER)

    def _waited_s(self) -> float:
        """Return for how long this operation's calls have failed without any getting through."""
        operation = self._operation
        oldest = next(iter(operation.failing), self)
        return clock.now() - max(oldest._first_failed_s, operation.recovered_s, self._up_s())

    def _service_to_test(self) -> _Service | None:
        """Choose the service that a control should test next, or None if controls cannot help.

        Controls help only if every service of the failed try has one. The service with the oldest
        evidence is tested first.
        """
        failure, new_failures = self._failure, self._operation.new_failures
        several_prompts_fail = len(new_failures) > 2
        most_calls_fail = new_failures.total() > self._outages.batch_samples / 2
        is_observed = failure.by_service and not failure.is_inferred
        if is_observed and several_prompts_fail and most_calls_fail:
            # This is an outage even if a control passes, since a gateway may answer from its cache.
            return None
        services = self._evidence()
        if not services or not all(service.control for service in services):
            return None
        return min(services, key=lambda service: service.worked_s)

    async def _passes_control(self, service: _Service) -> bool:
        """Run the service's control, and return False if the result shows that the service is down.

        A control that gets through is recorded as new evidence. One that fails for an unrelated
        reason shows nothing, and also returns True.
        """
        assert service.control is not None
        operation, control = self._operation, service.control
        began_s = clock.now()
        result = await control()
        if result.error and (result.by_service or result.kind == self._failure.kind):
            operation.control_failed_s = clock.now()
            return False
        # The control may not have reached the service, if the user's code has a cache or state. So
        # the control is discarded here, and `add_success` stores it again only if it used the
        # service and succeeded.
        service.control = None
        if not result.error:
            operation.add_success(result.contact, prompt=object(), began_s=began_s, control=control)
        return True

    # The remaining decisions are the last resort. They apply when no other call is running and no
    # control exists, so that more waiting would bring no evidence.

    def _is_known_model_error(self) -> bool:
        """Return whether the evidence so far suffices to count this error against the model."""
        operation, failure = self._operation, self._failure
        if failure.by_service:
            return False
        if self.saw_service_up:
            return True
        if not failure.hung:
            if self.is_usual(failure):
                return True
            # The episode's earlier turns have worked again since the failure, so the service is up.
            if self._keeps_failing(lambda service: service.repeated_s > self._first_failed_s):
                return True
        # Otherwise the model is blamed only if a later call or a call of the same prompt got
        # through to a service, and the failure is rare: it affects only a few calls, or only this
        # prompt.
        later_call_worked = operation.worked_s > self._began_s
        same_prompt_worked = operation.worked_prompt == self._prompt
        is_rare = len(operation.failing) <= self._outages.few or self._only_this_prompt_fails()
        return (later_call_worked or same_prompt_worked) and is_rare

    def _keeps_failing(self, has_worked: Callable[[_Service], bool]) -> bool:
        """Return whether this call has failed repeatedly and never succeeded, although each of its
        services passes the test `has_worked`."""
        if self.has_worked or not self._has_failed_again():
            return False
        services = self._evidence()
        return bool(services) and all(map(has_worked, services))

    def _only_this_prompt_fails(self) -> bool:
        return all(call._prompt == self._prompt for call in self._operation.failing)

    def _patience_s(self) -> float:
        """Return how long to wait without evidence before the sample is left unscored.

        The first case that applies decides. If none does, this is surely an outage, and the result
        is infinite: the call then waits until the service returns or the outage reaches its time
        limit.
        """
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

        # The last few calls of a batch must not hold up the step for long. They wait longer only if
        # the service rejects all requests or has become unreachable, as during a restart.
        if operation_has_worked and is_batch_end and len(operation.failing) <= outages.few:
            return restart_s if turns_away else blip_s

        # Generated programs that loop in a sandbox end last, and can be up to half of a batch.
        # Their calls fail repeatedly, although the sandbox has answered others since they began.
        if is_batch_end and len(operation.failing) <= outages.batch_samples / 2:
            fails_alone = self._keeps_failing(lambda service: service.answered_s > self._began_s)
            if fails_alone and failure.hung:
                return 0.0
            if fails_alone and not failure.by_service:
                return doubt_s

        # If the code has never worked and no service has failed, a bug is more likely than an
        # outage. So the job waits for such an error only once.
        if not failure.by_service and not operation_has_worked:
            return 0.0 if operation.seems_broken else doubt_s

        # If only one prompt fails, that prompt may be the cause, so it is given up after a while.
        # If the next prompt fails too, with no success in between, it is an outage.
        if self._only_this_prompt_fails() and operation.given_up_prompt in (None, self._prompt):
            if not failure.by_service:
                return doubt_s
            if is_batch_end and not turns_away:
                return restart_s
            return outages.limit_s

        return math.inf

    def _give_up(self) -> Verdict:
        """Leave the sample unscored for lack of evidence, and note that for `_patience_s`."""
        self._operation.given_up_prompt = self._prompt
        if not self._failure.by_service:
            self._operation.seems_broken = True
        self.close()
        return Verdict.UNSCORED

    def _service_down(self) -> ServiceDown:
        """Build the error that ends the job when an outage has reached its time limit."""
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
