"""Decides whether a failed call of a reward or an environment waits for a service, or counts
against its sample. The only evidence is the error, and how the job's other calls have ended.

    a failed connection ------------------------------> wait, and try again
    another error --> the calls around it fail too,
                      far more than they used to? ----> wait, and try again
                      otherwise ----------------------> it counts

A waiting sample keeps its group's place, so no further prompt is drawn.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
from collections import defaultdict
from collections.abc import Callable, Generator, Hashable
from dataclasses import dataclass, field
from itertools import takewhile

from torchtitan_rl_ft.concurrency.repeats import doubling
from torchtitan_rl_ft.liveness import clock

FIRST_WARNING_S = 5.0
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.2, 5.0
POLL_S = 0.05

DOUBT_S = 90.0
"""The default wait after an error that may as well be a bug. It covers a service's restart."""

KEPT_CALLS, COMPARED_CALLS = 1 << 14, 256

NEW_CHANCE, USUAL_CHANCE = 1e-4, 1e-8
"""Failures in a row are an outage if they are less likely than this. A job tests a new error a few
times, and a usual one millions of times."""

CLEAN_CALLS = 16
"""An error that most samples cause would have shown in this many calls."""

_SERVER_ERROR = re.compile(r"server ?error|http (error )?5\d\d", re.IGNORECASE)


class ServiceDown(Exception):
    """An outage has lasted longer than environment.outage_timeout_s."""


@dataclass
class _Operation:
    """The calls that are evidence for each other: those of a reward, a tool, or `reset`."""

    calls: dict[int, Call] = field(default_factory=dict)  # numbered by their first try
    count: int = 0
    first_s: float = field(default_factory=clock.now)
    worked_s: float = -math.inf  # when the newest try began that has succeeded
    worked_prompt: Hashable = None  # of that try
    recovered_s: float = -math.inf  # when a call last succeeded after a wait
    gave_up_s: float = -math.inf
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)


class Outages:
    """A job has one for its environment, and one for its rewards."""

    def __init__(self, limit_s: float, doubt_s: float, warn: Callable[[str], None]) -> None:
        self.limit_s, self.doubt_s, self._warn = limit_s, doubt_s, warn
        self.callers: set[object] = set()
        """All that may still make a call, and so bring evidence."""
        self.waits = 0
        """How many of them wait."""
        self._operations: defaultdict[str, _Operation] = defaultdict(_Operation)
        self._idle_s = -math.inf  # when all callers last waited
        self._warned_s = -math.inf
        # By the kind of error:
        self._down: dict[str, Call] = {}  # the call that has shown an outage
        self._over_s: dict[str, float] = {}  # the end of its last outage
        self._counted: dict[str, Call] = {}  # the first call against which it has counted

    @contextlib.contextmanager
    def expecting(self) -> Generator[None]:
        self.callers.add(caller := object())
        try:
            yield
        finally:
            self.callers.remove(caller)

    def is_usual(self, kind: str) -> bool:
        """Whether the error has counted against a sample, and a later call has worked."""
        call = self._counted.get(kind)
        return call is not None and call._operation.worked_s > max(call._tried_s, call._failed_s)

    def _report(self, name: str, waited_s: float, limit_s: float, error: str) -> None:
        if waited_s >= FIRST_WARNING_S and clock.now() - self._warned_s >= waited_s / 2:
            self._warned_s = clock.now()
            self._warn(
                f"{name} has been unavailable for {waited_s:.0f} s; samples wait for up to "
                f"{limit_s:g} s. The last error: {error}"
            )


class Call:
    """One call of the user's code, over all its tries. `name` is the key that names the code."""

    def __init__(self, outages: Outages, name: str, prompt: Hashable, operation: str = "") -> None:
        self._outages, self._name, self._prompt = outages, name, prompt
        self._operation = own = outages._operations[operation or name]
        self._number, own.count = own.count, own.count + 1
        own.calls[self._number] = self
        own.calls.pop(self._number - KEPT_CALLS, None)
        self._began_s = self._tried_s = self._failed_s = clock.now()
        self._pauses = doubling(FIRST_PAUSE_S, LONGEST_PAUSE_S)
        self._waited = self.has_worked = False
        self.kind = ""
        """Of its error, while it fails."""

    @property
    def hopeless(self) -> bool:
        """Whether nothing has worked for longer than a doubtful error is waited for."""
        own = self._operation
        if own.worked_s == -math.inf:
            return clock.now() - own.first_s > self._outages.doubt_s
        return own.gave_up_s > own.worked_s

    @property
    def overtaken(self) -> bool:
        """Whether a call has worked that began after this one."""
        return self._operation.worked_s > self._began_s

    def begin(self) -> None:
        self._tried_s = clock.now()

    def withdraw(self) -> None:
        """The call is not made after all, so it is no evidence."""
        self._operation.calls.pop(self._number, None)

    def succeeded(self) -> None:
        outages, own = self._outages, self._operation
        if self.has_worked and not self.kind:  # a replayed turn may not need the service
            return
        if self._tried_s >= own.worked_s:
            own.worked_s, own.worked_prompt = self._tried_s, self._prompt
        if self._waited:
            own.recovered_s = clock.now()
        if self._waited or outages._counted.get(self.kind) is self:
            outages._counted.pop(self.kind, None)
        for kind, witness in list(outages._down.items()):
            if witness._operation is own and self._tried_s > witness._began_s:
                del outages._down[kind]
                outages._over_s[kind] = clock.now()
        self.kind, self._waited, self.has_worked = "", False, True

    def failed(self, error: str, disconnected: bool = False) -> None:
        if not self.kind:
            self._failed_s = clock.now()
        # One line of a client raises for a bad request and for a busy server.
        detail = ", away" if disconnected else ", 5xx" if _SERVER_ERROR.search(error) else ""
        self.kind = _kind(error) + detail

    async def excused(
        self,
        error: str,
        *,
        disconnected: bool,
        hung: bool = False,
        certain: bool = False,
        strict: bool = False,
    ) -> bool:
        """Whether an outage explains the failed try. If so, returns when the next one is due.
        `hung`: the job has ended the try. `certain`: no sample can cause this failure. `strict`: a
        repeat does harm, so a single hang or server error is not enough. Raises ServiceDown."""
        outages, first = self._outages, not self.kind
        self.failed(error, disconnected)
        kind = self.kind
        if certain or self._is_in_streak(disconnected):
            outages._over_s[kind] = clock.now()
            if certain or not self.overtaken:
                outages._down.setdefault(kind, self)
        elif outages._down.get(kind) is self:  # slower calls have changed the picture
            del outages._down[kind]
        outages.waits += 1
        try:
            if first and not disconnected:
                await self._await_evidence()
            limit_s = self._patience_s(disconnected, hung, strict)
            if limit_s and await self._wait(limit_s, error):
                return True
        finally:
            outages.waits -= 1
        if disconnected and limit_s and (kind in outages._down or self._most_began_to_fail()):
            raise ServiceDown(
                f"{self._name} was unavailable for {limit_s:g} s (environment.outage_timeout_s). "
                f"The last error: {error}. The waiting prompts are kept: repair its service, and "
                "resume the job"
            )
        outages._down.pop(kind, None)
        outages._counted.setdefault(kind, self)
        return False

    async def pause(self) -> None:
        await asyncio.sleep(next(self._pauses))

    def _is_in_streak(self, disconnected: bool) -> bool:
        """Whether too many calls in a row have this error for chance, given the calls before them.
        They are in the order of their start, because failures return sooner, and timeouts later."""
        calls, number = self._operation.calls, self._number
        earlier, later = (
            [
                calls[n]
                for n in range(number + way, number + way * COMPARED_CALLS, way)
                if n in calls
            ]
            for way in (-1, 1)
        )
        left, right = (list(takewhile(lambda call: call.kind, side)) for side in (earlier, later))
        prompts = [call._prompt for call in (*left, self, *right) if call.kind == self.kind]
        before = [call.kind for call in earlier[len(left) :] if call.kind or call.has_worked]
        if len(set(prompts) - {self._operation.worked_prompt if disconnected else None}) < 2:
            return False
        usual, failures = self._outages.is_usual(self.kind), before.count(self.kind)
        if disconnected and not (usual or failures):
            return True
        # Laplace's rule of succession. The samples of a hard prompt may all fail together.
        length = len(set(prompts) if usual else prompts)
        chance = math.prod((failures + 1 + i) / (len(before) + 2 + i) for i in range(length))
        return chance < (USUAL_CHANCE if usual else NEW_CHANCE)

    def _most_began_to_fail(self) -> bool:
        """Whether most calls have this error since it appeared. The rest may need no service."""
        calls = self._operation.calls.values()
        clean = len(list(takewhile(lambda call: call.kind != self.kind, calls)))
        prompts = [call._prompt for call in calls if call.kind == self.kind]
        most = 2 * len(prompts) > len(calls) - clean
        return most and clean >= CLEAN_CALLS and len(set(prompts)) > 2

    @property
    def _met_outage(self) -> bool:
        outages = self._outages
        over_s = outages._over_s.get(self.kind, -math.inf)
        return self.kind in outages._down or self._tried_s <= over_s

    async def _await_evidence(self) -> None:
        """The first failure of an outage looks like any other, so let the next calls end. A usual
        error waits no longer than its call took."""
        outages, own, since_s = self._outages, self._operation, self._failed_s
        while -math.inf < own.worked_s < since_s and outages._idle_s < since_s:
            limit_s = outages.doubt_s
            if outages.is_usual(self.kind):
                limit_s = 0 if self.overtaken else min(limit_s, since_s - self._tried_s)
            if self._met_outage or self.hopeless or clock.now() - since_s >= limit_s:
                return
            await asyncio.sleep(POLL_S)
            if len(outages.callers) <= outages.waits:
                outages._idle_s = clock.now()

    def _patience_s(self, disconnected: bool, hung: bool, strict: bool) -> float:
        """For how long the error is taken for an outage."""
        outages, usual = self._outages, self._outages.is_usual(self.kind)
        others_work = self.overtaken or self._operation.worked_prompt == self._prompt
        if disconnected:
            if self.kind in outages._down or not usual:
                return outages.limit_s
            # Some samples are known to break their own connection.
            return outages.doubt_s if self._met_outage or not others_work else 0.0
        if self.kind.startswith("TimeoutError"):
            doubtful = not others_work
        else:
            doubtful = not strict and (self.kind.endswith("5xx") or (hung and not self.overtaken))
        likely = self._met_outage or (doubtful and not usual)
        return outages.doubt_s if likely and not self.hopeless else 0.0

    async def _wait(self, limit_s: float, error: str) -> bool:
        """False at the limit, which starts anew whenever another waiting call gets through. While
        nothing works, calls take turns, so that few are repeated."""
        own = self._operation
        if self._tried_s - max(self._failed_s, own.recovered_s) > limit_s:
            own.gave_up_s = clock.now()
            return False
        self._waited = True
        async with own.turn:
            waited_s = clock.now() - max(self._failed_s, own.recovered_s)
            self._outages._report(self._name, waited_s, limit_s, error)
            if max(own.worked_s, own.gave_up_s) < self._tried_s:
                await asyncio.sleep(min(max(waited_s, FIRST_PAUSE_S), LONGEST_PAUSE_S))
                return True
        await self.pause()
        return True


def _kind(error: str) -> str:
    """The exception's class and line, without its message, which may quote the sample."""
    name, line = re.search(r"\b[A-Z]\w*(?=: )", error), re.search(r" \(\S+:\d+\)$", error)
    return (name[0] if name else " ".join(error.split()[:2])) + (line[0] if line else "")
