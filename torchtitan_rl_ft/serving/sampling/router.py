"""Sends each request to an engine, and moves it to another one if that fails.

Only what a request does alone on a healthy engine counts against it (suspects.py). Overload makes
it wait (lanes.py, dispatch.py).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.concurrency.changes import Changes
from torchtitan_rl_ft.engines.client import EngineRefused, EngineTimeout, EngineUnreachable
from torchtitan_rl_ft.engines.engine import Engine, source_of
from torchtitan_rl_ft.engines.image_files import ImageFiles
from torchtitan_rl_ft.engines.pool import EnginePool
from torchtitan_rl_ft.engines.sample_times import LegTimes
from torchtitan_rl_ft.engines.samples import AnswerInvalid, Draft, Leg, NotFinite
from torchtitan_rl_ft.engines.states import EngineState
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.liveness.stall_limit import stall_limit
from torchtitan_rl_ft.samples import (
    GenerateRequest,
    RequestFailed,
    RequestRejected,
    Sample,
    count_tokens,
)
from torchtitan_rl_ft.serving.gateway.gateway import Gateway
from torchtitan_rl_ft.serving.gateway.process import LONGEST_REQUEST_S
from torchtitan_rl_ft.serving.sampling.continuation import (
    can_continue,
    finish_if_complete,
    request_body,
)
from torchtitan_rl_ft.serving.sampling.dispatch import Dispatcher
from torchtitan_rl_ft.serving.sampling.engine_pace import EnginePace
from torchtitan_rl_ft.serving.sampling.lanes import LaneRequest
from torchtitan_rl_ft.serving.sampling.progress import Progress
from torchtitan_rl_ft.serving.sampling.stopping import Stopper
from torchtitan_rl_ft.serving.sampling.suspects import Isolation, SuspectPrompt, Suspects

MAX_FAILURES = 4
MAX_ABORTS = 16
"""Counts only aborts that kept no token, unless the request only waited during a publish."""

OVERLOAD_STATUSES = frozenset({408, 429, 503})
"""Errors that are caused by the engine's load, not by the request."""

OVERLOAD_EVENT_S = 10.0
"""The least time between two events about overload."""


class EngineGone(Exception):
    """The engine was retired while it was answering."""


class _Cleared(Exception):
    """A suspect was cleared, and leaves its engine to the next one."""


@dataclass
class RoutedWork:
    """The state of one request across its attempts."""

    request: GenerateRequest
    progress: Progress
    prompt: Hashable
    prefixes: Sequence[int]
    arrived_s: float
    stopper: Stopper | None = None
    images: Callable[[], ImageFiles] | None = None
    failures: int = 0
    aborts: int = 0
    fault: str = "no engine serves, or none has room"
    not_finite: list[Sequence[Engine]] = field(default_factory=list)
    """The engines or pairs that have answered with such a log-prob."""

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

    def error(self, *, tried: bool) -> RequestFailed:
        request = self.request
        waited = "" if tried else f"{request.timeout_s:g} s without progress, "
        return RequestFailed(
            f"request {request.request_id}: {len(self.missing)} of {request.n} samples not "
            f"generated after {waited}{self.failures} failures and {self.aborts} aborts "
            f"({self.fault})",
            tried,
        )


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
        clock: Callable[[], float] = clock.now,
        installing: Callable[[str], bool] = lambda group: False,
    ) -> None:
        self._pool, self._events, self._stops, self._clock = pool, events, stops, clock
        self._engine_timeout_s, self._interval_tokens = engine_timeout_s, interval_tokens
        self._pace = EnginePace(events, clock)
        self._dispatcher = Dispatcher(pool, changes, gateway, clock, installing, self._pace.weight)
        self._suspects = Suspects()
        self._reported_refusals, self._reported_s = 0, -math.inf
        self.refused_requests = 0
        """Refused by an overloaded engine, and sent again."""
        self.drawn_tokens = 0
        """Received from engines."""
        self.wasted_tokens = 0
        """Received from engines and thrown away."""
        self.continued_tokens = 0
        """Received from an engine that did not finish the sample, and kept."""

    async def generate(
        self,
        request: GenerateRequest,
        progress: Progress | None = None,
        prefixes: Sequence[int] = (),
        stopper: Stopper | None = None,
        images: Callable[[], ImageFiles] | None = None,
    ) -> list[Sample]:
        """Return all samples in the order of the seeds. If an engine does not finish a sample,
        another one resumes it. For `prefixes`, see affinity.py. Raises RequestRejected,
        RequestFailed, ImageLost."""
        prompt = request.group, hash(tuple(request.input_ids))
        work = RoutedWork(
            request, progress or Progress(request), prompt, prefixes, self._clock(), stopper, images
        )
        try:
            await self._complete(work)
        except BaseException as e:
            # A streaming caller still receives the unsent tokens of a failed request.
            if not (request.partial_interval_tokens and isinstance(e, RequestFailed)):
                self.wasted_tokens += work.progress.unsent_tokens
            raise
        return [draft.sample() for draft in work.drafts]

    async def _complete(self, work: RoutedWork) -> None:
        request, dispatcher = work.request, self._dispatcher
        while missing := await self._count_missing(work):
            suspect = self._suspect(work)
            if work.aborts >= MAX_ABORTS:
                raise work.error(tried=True)
            idle_s = self._clock() - max(work.arrived_s, dispatcher.heard_s[request.group])
            if idle_s >= request.timeout_s:
                raise work.error(tried=False)
            attempt = await dispatcher.admit(
                request.group, missing, suspect, work.prefixes, request.timeout_s
            )
            if attempt is None:
                raise work.error(tried=False)
            try:
                if await self._may_send(work, attempt):
                    await self._attempt(work, attempt)
            finally:
                dispatcher.release(attempt)
                self._pace.request_ended(dispatcher.idle)
        self._suspects.finished(work.prompt)

    async def _count_missing(self, work: RoutedWork) -> int:
        if work.stopper:
            removed = await work.stopper.settle(work.drafts)
            self.wasted_tokens += removed
        return len(work.missing)

    def _suspect(self, work: RoutedWork) -> SuspectPrompt | None:
        """The record of the request's prompt. Raises RequestFailed if the prompt is deadly."""
        suspect = self._suspects.get(work.prompt)
        if suspect is not None and suspect.deadly:
            self._suspects.refused(suspect)
            raise RequestFailed("the prompt crashes or hangs its engine, also alone", tried=True)
        return suspect

    async def _may_send(self, work: RoutedWork, attempt: LaneRequest) -> bool:
        """Another request with the same prompt may have changed its isolation during the wait. An
        engine that has died already must not testify against it."""
        suspect = attempt.suspect = self._suspect(work)
        if attempt.isolation is not (suspect.isolation if suspect else Isolation.NONE):
            return False
        if attempt.isolation is Isolation.ALONE:
            return await self._pool.alive(attempt.destination.engines) and _undisturbed(attempt)
        return True

    async def _attempt(self, work: RoutedWork, attempt: LaneRequest) -> None:
        """Send unfinished samples to one engine. Raises RequestRejected, RequestFailed."""
        request, engine = work.request, attempt.destination
        stops = self._stops[engine.group.name]
        for draft in work.drafts:  # held samples may be complete already
            finish_if_complete(draft, request, stops)
        if not (indices := work.missing[: attempt.samples]):
            return
        scored = request.score_from and len(request.input_ids) - request.score_from
        legs = [Leg(work.drafts[i], engine.name, engine.version or 0, scored) for i in indices]
        if request.trace:
            for leg in legs:
                leg.times = LegTimes(self._clock())
        stop_of = work.stopper.for_engine if work.stopper else None
        if images := work.images() if work.images else None:
            for leg in legs:
                leg.prompt_tokens = len(request.input_ids)
        body = request_body(request, work.drafts, indices, self._interval_tokens, stop_of, images)
        # A scoring request has one token, and `decode_event` would skip its input's log-probs.
        if not scored and (images or attempt.suspect or attempt.lane.window(self._clock())):
            body["stream"] = True  # others wait for its first token, or for its upload
        earlier, error = attempt.suspect.failures if attempt.suspect else 0, None
        try:
            await self._ask(work, attempt, body, legs)
            work.fault = f"{engine.name} aborted the request"
        except _Cleared:
            return self._close_legs(work, attempt, legs, stops)
        except (EngineRefused, EngineUnreachable, EngineGone, AnswerInvalid) as e:
            work.fault = f"{engine.name}: {e}" if isinstance(e, EngineRefused) else str(e)
            if isinstance(e, EngineRefused) and e.status in OVERLOAD_STATUSES:
                self._close_legs(work, attempt, legs, stops)
                return self._overloaded(work, attempt)
            error = type(e)
            self._failed(work, attempt, legs, e, earlier)
        self._close_legs(work, attempt, legs, stops)
        if all(leg.draft.finish_reason for leg in legs):
            return self._convict_others(work, attempt)
        ev.emit(
            self._events,
            ev.Move,
            cause=work.fault,
            subject=engine.name,
            request=request.request_id,
            samples=len(work.missing),
            tokens=work.tokens,
        )
        if error is None:
            waited = attempt.queued == attempt.samples and not _undisturbed(attempt)
            work.aborts += not (waited or any(leg.tokens for leg in legs))
        elif attempt.isolation is Isolation.ALONE:
            survived = await self._pool.alive(engine.engines)
            if survived and (earlier + 1 >= MAX_FAILURES or error is EngineTimeout):
                raise work.error(tried=True)

    def _convict_others(self, work: RoutedWork, attempt: LaneRequest) -> None:
        """This attempt has shown that neither the prompt nor the weights give NaN."""
        sound = attempt.destination
        cause = f"its log-probs were not finite for a request that {sound.name} then answered"
        for engines in work.not_finite:
            wrong = [e for e in engines if e not in sound.engines and not e.gone.is_set()]
            if names := [engine.name for engine in wrong if engine.convict(cause)]:
                ev.emit(
                    self._events,
                    ev.Fault,
                    phase=ev.Symptom.WRONG_LOGPROBS,
                    verdict=ev.Verdict.PERSISTENT,
                    parts=names,
                    cause=cause,
                )

    def _overloaded(self, work: RoutedWork, attempt: LaneRequest) -> None:
        self._dispatcher.refused(attempt)
        self.refused_requests += 1
        if self._clock() - self._reported_s >= OVERLOAD_EVENT_S:
            ev.emit(
                self._events,
                ev.Move,
                phase="overload",
                cause=work.fault,
                subject=attempt.destination.name,
                request=work.request.request_id,
                samples=len(work.missing),
                tokens=work.tokens,
                refusals=self.refused_requests - self._reported_refusals,
            )
            self._reported_refusals, self._reported_s = self.refused_requests, self._clock()

    def _failed(
        self,
        work: RoutedWork,
        attempt: LaneRequest,
        legs: Sequence[Leg],
        error: Exception,
        earlier: int,
    ) -> None:
        """Suspect the engine and the prompt, and discard bad tokens. Raises RequestRejected."""
        engine, tokens = attempt.destination, count_tokens(work.drafts)
        if isinstance(error, EngineRefused):
            if 400 <= error.status < 500:
                if not work.tokens:
                    raise RequestRejected(error.message) from error
                self.wasted_tokens += work.restart()  # only the continuation is invalid
        # A timeout says nothing about the engine if it was the caller's own, shorter one.
        elif type(error) is not EngineTimeout or work.request.timeout_s >= self._engine_timeout_s:
            engine.suspect(str(error))
        if isinstance(error, AnswerInvalid):
            self.wasted_tokens += sum(leg.undo() for leg in legs)
        if isinstance(error, NotFinite):
            work.not_finite.append(engine.engines)
        work.failures += 1
        if not any(e.incident.fatal is False for e in engine.engines):
            self._suspects.failed(
                work.prompt,
                engine.engines,
                earlier=earlier,
                isolated=attempt.isolation is not Isolation.NONE,
                was_read=attempt.queued < attempt.samples,
                tokens=tokens,
            )

    async def _ask(
        self, work: RoutedWork, attempt: LaneRequest, body: dict[str, Any], legs: Sequence[Leg]
    ) -> None:
        """Stream the engine's messages into the legs until all have ended, the engine is retired,
        or nothing advances. Later messages of a retired engine are ignored."""
        engine, lane, progress = attempt.destination, attempt.lane, work.progress
        heard_s, group = self._dispatcher.heard_s, work.request.group
        measure = self._pace.listen(attempt, len(work.request.input_ids))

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
                heard_s[group] = lane.heard_s = attempt.heard_s = self._clock()
                measure(leg, new, message["meta_info"])
                if attempt.queued and new == leg.tokens:
                    self._dispatcher.started(attempt)
            if leg.times is not None:
                leg.times.record(self._clock(), message, leg.ended)
            progress.grew(leg.draft)
            if attempt.suspect is not None:
                self._clear_if_past(work, attempt, attempt.suspect)

        def advanced_s() -> float:
            """An install pauses the engine, and has its own limit. So has storage."""
            if "image_data" in body and not body["image_data"].was_read:
                return self._clock()
            paused = any(e.state is EngineState.INSTALLING for e in engine.engines)
            return self._clock() if paused else lane.progress_s(attempt)

        limit_s = min(self._engine_timeout_s, work.request.timeout_s)
        answer = asyncio.create_task(engine.client.generate(body, take, LONGEST_REQUEST_S))
        gone = asyncio.create_task(engine.gone.wait())
        engine.begin(len(legs))
        try:
            async with stall_limit(limit_s, advanced_s):
                await asyncio.wait({answer, gone}, return_when=asyncio.FIRST_COMPLETED)
            if not answer.done():
                raise EngineGone(f"{engine.name} was retired: {engine.reason}")
            answer.result()
        except TimeoutError:
            raise EngineTimeout(f"{engine.name} /generate: no answer in {limit_s:.3g} s") from None
        finally:
            gone.cancel()
            answer.cancel()
            engine.end(len(legs))
        if not all(leg.ended for leg in legs):
            raise AnswerInvalid(f"{engine.name} did not answer all of {len(legs)} samples")

    def _clear_if_past(
        self, work: RoutedWork, attempt: LaneRequest, suspect: SuspectPrompt
    ) -> None:
        """A failed engine may have been one message ahead on each sample. Raises _Cleared."""
        unseen = self._interval_tokens * attempt.samples
        if count_tokens(work.drafts) <= suspect.reached_tokens + unseen:
            return
        attempt.suspect = None
        self._suspects.pop(work.prompt, None)
        if attempt.isolation is Isolation.ALONE:
            others = self._dispatcher.waiting[work.request.group, Isolation.ALONE]
            if others and can_continue(work.request.sampling):
                raise _Cleared
            self._dispatcher.end_isolation(attempt)

    def _close_legs(
        self, work: RoutedWork, attempt: LaneRequest, legs: Sequence[Leg], stops: Collection[int]
    ) -> None:
        """Record the attempt. Keep the tokens of unfinished samples if they can be resumed."""
        now_s, source = self._clock(), source_of(attempt.destination.engines)
        for leg in legs:
            leg.credit(source)
            finish_if_complete(leg.draft, work.request, stops)
            if leg.draft.finish_reason is None:
                self.continued_tokens += leg.tokens
            if leg.times is not None:
                trace = leg.times.to_json(leg.engine, leg.tokens, work.arrived_s, now_s)
                leg.draft.legs.append(trace)
        if not can_continue(work.request.sampling):
            self.continued_tokens -= work.tokens
            self.wasted_tokens += work.restart()


def _undisturbed(attempt: LaneRequest) -> bool:
    """Whether its engines have been serving since it was admitted."""
    return all(
        e.state is EngineState.SERVING and e.history.watched_mono_s <= attempt.sent_s
        for e in attempt.destination.engines
    )
