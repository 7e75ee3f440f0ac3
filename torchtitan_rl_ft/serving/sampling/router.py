"""Chooses an engine for each request, and moves the request to another one if it fails."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.config.derived.groups import POLICY
from torchtitan_rl_ft.engines.client import EngineRefused, EngineTimeout, EngineUnreachable
from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.pair import Server
from torchtitan_rl_ft.engines.pool import EnginePool
from torchtitan_rl_ft.engines.sample_times import LegTimes
from torchtitan_rl_ft.engines.samples import AnswerInvalid, Draft, Leg
from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.host.changes import Changes
from torchtitan_rl_ft.samples import GenerateRequest, RequestFailed, RequestRejected, Sample
from torchtitan_rl_ft.serving.gateway.gateway import Gateway
from torchtitan_rl_ft.serving.gateway.route import GatewayRoute
from torchtitan_rl_ft.serving.sampling.continuation import (
    can_continue,
    finish_if_complete,
    request_body,
)
from torchtitan_rl_ft.serving.sampling.progress import Progress

MAX_FAILURES = 4
MAX_ABORTS = 16
"""Counts only aborts that produced no token. In pause mode `abort`, every publish aborts."""

RETRIED_STATUSES = frozenset({408, 429})
"""Client errors that are caused by the engine's load, not by the request."""


GATEWAY_RETRY_S = 0.1
"""The delay before a failed request goes to the gateway again. It doubles with each failure."""

INSTALL_GRACE_S = 2.0
"""How long requests for a new version may wait for more engines to install it."""

Destination = Server | GatewayRoute


class EngineGone(Exception):
    """The engine was retired while it was answering."""


def choose(serving: Sequence[Server], avoid: Collection[int]) -> Server | None:
    """The engine with the fewest samples in flight; ties go to the lowest slot. Slots in `avoid`
    are used only if there is no other."""
    fresh = [e for e in serving if e.slot not in avoid] or list(serving)
    return min(fresh, key=lambda e: (e.in_flight, e.slot), default=None)


@dataclass
class Work:
    """The state of one request across its attempts."""

    request: GenerateRequest
    progress: Progress
    avoid: set[int] = field(default_factory=set)  # slots that failed it
    failures: int = 0
    aborts: int = 0
    fault: str = "no engine serves"
    arrived_s: float = 0.0

    @property
    def drafts(self) -> list[Draft]:
        return self.progress.drafts

    @property
    def missing(self) -> list[int]:
        """The indices of the unfinished samples."""
        return [i for i, draft in enumerate(self.drafts) if draft.finish_reason is None]

    @property
    def tokens(self) -> int:
        """The number of tokens in the unfinished samples."""
        return sum(len(self.drafts[i].output_ids) for i in self.missing)

    def restart(self) -> int:
        """Discard the tokens of the unfinished samples and return their number."""
        return sum(self.drafts[i].cut(0) for i in self.missing)


class Router:
    """Sends all samples of a request to one engine, so that they share its prefix cache.

    `stops` holds the stop tokens of each engine group's model. `installing` tells whether an engine
    of a group is installing a version.
    """

    def __init__(
        self,
        pool: EnginePool,
        changes: Changes,
        events: EventSink,
        engine_timeout_s: float,
        interval_tokens: int,
        stops: Mapping[str, Collection[int]],
        gateway: Gateway | None = None,
        clock: Callable[[], float] = time.monotonic,
        installing: Callable[[str], bool] = lambda group: False,
    ) -> None:
        self._pool, self._changes, self._events = pool, changes, events
        self._engine_timeout_s, self._interval_tokens = engine_timeout_s, interval_tokens
        self._stops, self._gateway, self._clock = stops, gateway, clock
        self._installing, self._newest_version, self._grace_end = installing, 0, 0.0
        self._lines: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.drawn_tokens = 0
        """Received from engines."""
        self.wasted_tokens = 0
        """Received from engines and thrown away."""
        self.continued_tokens = 0
        """Received from an engine that did not finish the sample, and kept."""

    async def generate(
        self, request: GenerateRequest, progress: Progress | None = None
    ) -> list[Sample]:
        """Return all samples in the order of the seeds. If an engine does not finish a sample,
        another one resumes it. Raises RequestRejected, RequestFailed."""
        work = Work(request, progress or Progress(request), arrived_s=self._clock())
        try:
            await self._complete(work)
        except BaseException as e:
            # A streaming caller still receives the unsent tokens of a failed request.
            if not (request.partial_interval_tokens and isinstance(e, RequestFailed)):
                self.wasted_tokens += work.progress.unsent_tokens
            raise
        return [draft.sample() for draft in work.drafts]

    async def _complete(self, work: Work) -> None:
        request = work.request
        end = self._clock() + request.timeout_s
        while work.failures < MAX_FAILURES and work.aborts < MAX_ABORTS:
            engine = await self._pick(work, end)
            if engine is None:
                break
            stops = self._stops[engine.group.name]
            for draft in work.drafts:  # held samples may be complete already
                finish_if_complete(draft, request, stops)
            if not work.missing:
                return
            legs = [Leg(work.drafts[i], engine.name, engine.version or 0) for i in work.missing]
            if request.trace:
                for leg in legs:
                    leg.times = LegTimes(self._clock())
            failed = await self._attempt(engine, work, legs, end)
            self._close_legs(work, legs, stops)
            if not work.missing:
                return
            if failed:
                work.failures += 1
                work.avoid.add(engine.slot)
            elif not any(leg.tokens for leg in legs):
                work.aborts += 1
            self._events.emit(
                Kind.MOVE,
                cause=work.fault,
                subject=engine.name,
                request=request.request_id,
                samples=len(work.missing),
                tokens=work.tokens,
            )
        raise RequestFailed(
            f"request {request.request_id}: {len(work.missing)} of {request.n} samples not "
            f"generated within {request.timeout_s:g} s, after {work.failures} failures and "
            f"{work.aborts} aborts ({work.fault})",
            tried=work.failures + work.aborts > 0,
        )

    async def _attempt(
        self, engine: Destination, work: Work, legs: Sequence[Leg], end: float
    ) -> bool:
        """Send the unfinished samples to one engine. Returns True if it failed; an abort is not a
        failure. Raises RequestRejected."""
        body = request_body(work.request, work.drafts, work.missing, self._interval_tokens)
        try:
            await self._ask(engine, body, legs, end, work.progress)
        except EngineRefused as e:
            if _is_invalid_request(e) and not work.tokens:
                raise RequestRejected(e.message) from e
            if _is_invalid_request(e):  # only the continuation is invalid
                self.wasted_tokens += work.restart()
            work.fault = f"{engine.name}: {e}"
        except (EngineUnreachable, EngineGone, AnswerInvalid) as e:
            if isinstance(e, AnswerInvalid):
                self.wasted_tokens += sum(leg.undo() for leg in legs)
            work.fault = str(e)
            # A timeout says nothing about the engine if it was the caller's own deadline.
            if not isinstance(e, EngineTimeout) or end > self._clock():
                engine.suspect(str(e))
        else:
            work.fault = f"{engine.name} aborted the request"
            return False
        return True

    async def _pick(self, work: Work, end: float) -> Destination | None:
        """Wait for an engine of the group that serves the required version; None at the deadline.
        Requests for the policy go through the gateway, if there is one and it is not parked."""
        group = work.request.group
        gateway = self._gateway if group == POLICY else None

        def through() -> list[Engine]:
            target = self._pool.target
            found = self._pool.serving(target.release.version) if target is not None else []
            return gateway.listed_of(found) if gateway is not None else []

        def serving() -> Sequence[Server]:
            direct = gateway is None or gateway.policy.parked
            return self._pool.servers(group) if direct else through()

        if gateway is not None and work.failures:
            # The gateway may choose the same engine again until it learns that it is gone.
            delay_s = GATEWAY_RETRY_S * 2.0 ** (work.failures - 1)
            await asyncio.sleep(max(0.0, min(delay_s, end - self._clock())))
        async with self._turn(group, (end - self._clock()) / 2):
            found = await self._await_engines(serving, group, end)
        if self._clock() >= end:
            return None
        if gateway is not None and not gateway.policy.parked:
            return gateway.route(through())
        return choose(found, work.avoid)

    @contextlib.asynccontextmanager
    async def _turn(self, group: str, timeout_s: float) -> AsyncGenerator[None]:
        """Requests wait for engines in line, so that a change wakes only the first of them. After
        `timeout_s` a request stops waiting for its turn: those before it may have more time."""
        async with contextlib.AsyncExitStack() as stack:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await stack.enter_async_context(self._lines[group])
            yield

    async def _await_engines(
        self, serving: Callable[[], Sequence[Server]], group: str, end: float
    ) -> Sequence[Server]:
        """Wait until an engine serves, and briefly for its peers if it is busy. In sync mode all
        requests of a step arrive when the first engine has the new version; it would get them all.
        """
        found: Sequence[Server] = ()

        def any_serves() -> bool:
            nonlocal found
            return bool(found := serving())

        def would_spread() -> bool:
            return any(not e.in_flight for e in found) or not self._installing(group)

        await self._changes.wait_until(any_serves, end - self._clock())
        now, version = self._clock(), max((e.version or 0 for e in found), default=0)
        if version > self._newest_version:
            self._newest_version, self._grace_end = version, now + INSTALL_GRACE_S
        if now < self._grace_end and not would_spread():
            grace_s = min(self._grace_end - now, (end - now) / 2)
            if not await self._changes.wait_until(lambda: any_serves() and would_spread(), grace_s):
                await self._changes.wait_until(any_serves, end - self._clock())
        return found

    async def _ask(
        self,
        engine: Destination,
        body: dict[str, Any],
        legs: Sequence[Leg],
        end: float,
        progress: Progress,
    ) -> None:
        """Stream the engine's messages into the legs until all have ended or the engine is retired.
        Later messages of a retired engine are ignored."""

        def take(message: dict[str, Any]) -> None:
            if engine.gone.is_set():
                raise EngineGone(f"{engine.name} was retired: {engine.reason}")
            index = message.get("index", 0)
            if not isinstance(index, int) or not 0 <= index < len(legs):
                raise AnswerInvalid(f"{engine.name}: sample {index!r} was not asked for")
            leg = legs[index]
            leg.engine = engine.name
            if new := leg.take(message):
                self.drawn_tokens += new
                engine.made_progress()
            if leg.times is not None:
                leg.times.record(self._clock(), message, leg.ended)
            progress.grew(leg.draft)

        limit_s = max(0.001, min(self._engine_timeout_s, end - self._clock()))
        answer = asyncio.create_task(engine.client.generate(body, take, limit_s))
        gone = asyncio.create_task(engine.gone.wait())
        engine.begin(len(legs))
        try:
            await asyncio.wait({answer, gone}, return_when=asyncio.FIRST_COMPLETED)
            if not answer.done():
                raise EngineGone(f"{engine.name} was retired: {engine.reason}")
            answer.result()
        finally:
            gone.cancel()
            answer.cancel()
            engine.end(len(legs))
        if not all(leg.ended for leg in legs):
            raise AnswerInvalid(f"{engine.name} did not answer all of {len(legs)} samples")

    def _close_legs(self, work: Work, legs: Sequence[Leg], stops: Collection[int]) -> None:
        """Record the attempt. Keep the tokens of unfinished samples if they can be resumed."""
        now_s = self._clock()
        for leg in legs:
            finish_if_complete(leg.draft, work.request, stops)
            if leg.draft.finish_reason is None:
                self.continued_tokens += leg.tokens
            if leg.times is not None:
                trace = leg.times.to_json(leg.engine, leg.tokens, work.arrived_s, now_s)
                leg.draft.legs.append(trace)
        if not can_continue(work.request.sampling):
            self.continued_tokens -= work.tokens
            self.wasted_tokens += work.restart()


def _is_invalid_request(refusal: EngineRefused) -> bool:
    return 400 <= refusal.status < 500 and refusal.status not in RETRIED_STATUSES
