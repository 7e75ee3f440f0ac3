"""Sends a request's samples to engines, and continues them elsewhere after a move or a fault.

sampler.py passes each validated request here. These files share three terms:

* A *part* (`RoutedWork`) is a subset of a request's samples. The first part has all of them.
* An *attempt* (`LaneRequest`) is one HTTP request that sends samples of a part to one engine.
* A *leg* (`Leg`) is the work of one attempt on one sample.

    request --> part --admit--> attempt on one engine --> finished
                 ^                 |
                 +-----------------+    a fault or an abort: the part tries again
                 +-----------------+    a split or a move: those samples become a new part

A prompt that was running when an engine failed becomes a *suspect*, and may be retried in isolation
(suspects.py). The request is blamed only for failures that it causes alone on a healthy engine. If
the engines are overloaded, it waits (lanes.py, dispatch.py).
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.liveness.stall_limit import stall_limit
from torchtitan_rl_ft.journal.samples import (
    GenerateRequest,
    RequestFailed,
    RequestRejected,
    Sample,
)
from torchtitan_rl_ft.serving.engines.client import EngineRefused, EngineTimeout, EngineUnreachable
from torchtitan_rl_ft.serving.engines.engine import source_of
from torchtitan_rl_ft.serving.engines.image_files import ImageFiles
from torchtitan_rl_ft.serving.engines.pool import EnginePool
from torchtitan_rl_ft.serving.engines.roles import EngineRole
from torchtitan_rl_ft.serving.engines.sample_times import LegTimes
from torchtitan_rl_ft.serving.engines.samples import AnswerInvalid, Leg, NotFinite
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.serving.sampling.balancer import Balancer
from torchtitan_rl_ft.serving.sampling.continuation import (
    can_continue,
    cut_at_end,
    finish_if_complete,
    first_recorded_input,
    request_body,
)
from torchtitan_rl_ft.serving.sampling.dispatch import Dispatcher
from torchtitan_rl_ft.serving.sampling.engine_pace import EnginePace
from torchtitan_rl_ft.serving.sampling.lanes import LaneRequest
from torchtitan_rl_ft.serving.sampling.progress import Progress
from torchtitan_rl_ft.serving.sampling.stopping import Stopper
from torchtitan_rl_ft.serving.sampling.suspects import Isolation, SuspectPrompt, Suspects
from torchtitan_rl_ft.serving.sampling.work import Parts, RoutedWork

MAX_FAILURES = 4
"""A request fails once its prompt has failed this often, if the last attempt ran alone on an engine
that is still healthy afterwards."""

MAX_ABORTS = 16
"""A request fails once engines have aborted the same part (subset of its samples) this often.

An abort does not count if the attempt produced a token, or if it was merely waiting in the engine's
queue during a weight update.
"""

LONGEST_REQUEST_S = 24 * 3600
"""The HTTP client's limit for an attempt. What ends one in practice is a lack of progress."""

OVERLOAD_STATUSES = frozenset({408, 429, 503})
"""The HTTP statuses that mean that the engine is overloaded, and not that the request is bad."""

OVERLOAD_EVENT_S = 10.0
"""The minimum time between two events that report overloaded engines."""


class EngineGone(Exception):
    """The engine was retired while it was answering."""


class _Cleared(Exception):
    """Ends an isolated attempt whose prompt has proved harmless, to free the engine for the next
    suspected prompt."""


class _Withdrawn(Exception):
    """Ends an attempt that the balancer took from its engine, to send it to another."""


class Router:
    """Completes sample requests, even if engines fail, abort them or load new weights meanwhile.

    The router runs the attempts and handles their outcomes. `Dispatcher` chooses the engine for
    each attempt, and `Balancer` decides when samples move to another engine.

    Args:
        engine_timeout_s: How long an attempt may make no progress before it fails.
        interval_tokens: The number of tokens that an engine streams in one message.
        stops: The model's stop tokens, for each engine group.
        installing: Returns how many engines of a group are installing a version.
    """

    def __init__(
        self,
        pool: EnginePool,
        changes: Changes,
        events: EventSink,
        engine_timeout_s: float,
        interval_tokens: int,
        stops: Mapping[str, Collection[int]],
        clock: Callable[[], float] = clock.now,
        installing: Callable[[str], int] = lambda group: 0,
    ) -> None:
        self._pool, self._events, self._stops, self._clock = pool, events, stops, clock
        self._engine_timeout_s, self._interval_tokens = engine_timeout_s, interval_tokens
        self._suspects = Suspects()
        self._balancer = Balancer(clock, interval_tokens, self._suspects)
        self._pace = EnginePace(events, clock, self._balancer.speeds)
        self._dispatcher = Dispatcher(pool, changes, clock, installing, self._balancer)
        self.idle_time = self._balancer.idle_time
        self._reported_refusals = 0
        self._reported_s = -math.inf
        self.refused_requests = 0
        """The number of attempts that an overloaded engine refused, and that were sent again."""

        self.drawn_tokens = 0
        """The total number of tokens received from engines."""

        self.wasted_tokens = 0
        """The number of tokens that were received from engines and then discarded."""

        self.continued_tokens = 0
        """The number of tokens that were kept after their engine failed or aborted the sample."""

        self.moved_samples = 0
        """The number of samples that were moved for load, or off an engine that stalled."""

        self.reprefilled_tokens = 0
        """The number of tokens that were prefilled although an engine had computed them before."""

    async def generate(
        self,
        request: GenerateRequest,
        progress: Progress | None = None,
        prefixes: Sequence[int] = (),
        stopper: Stopper | None = None,
        images: Callable[[], ImageFiles] | None = None,
        *,
        interruptible: bool = True,
        starts_over: bool = False,
    ) -> list[Sample]:
        """Generate all samples of `request`, and return them in the order of its seeds.

        If an engine does not finish a sample, another engine continues it.

        Args:
            progress: Receives the tokens as they arrive.
            prefixes: Keys that lead an episode to the engine that has cached it (affinity.py).
            stopper: Finds the request's stop strings in each whole response.
            images: Returns the files of the prompt's images.
            interruptible: Whether running samples may be moved to even out the engines' loads.
            starts_over: Whether an interrupted sample, also one that the caller holds, loses its
                tokens instead of being continued.

        Raises:
            RequestRejected: An engine refused the request as invalid.
            RequestFailed: The request makes engines fail, or they made no progress in time.
            ImageLost: The file of an image is missing or damaged.
        """
        rules = request.stop_rules()
        # A move can split a stop string between two engines. Neither engine sees the whole string
        # then, and only a stopper finds it.
        finds_stop_strings = stopper is not None or not rules.stop
        continues = can_continue(request.sampling) and not starts_over
        work = RoutedWork(
            request=request,
            progress=progress or Progress(request),
            parts=Parts(),
            prompt=(request.group, hash(tuple(request.input_ids))),
            request_prefixes=prefixes,
            arrived_s=self._clock(),
            max_new_tokens=rules.max_new_tokens,
            stopper=stopper,
            images=images,
            streamed=rules.max_new_tokens > self._interval_tokens,
            continues=continues,
            interruptible=interruptible and continues and finds_stop_strings,
            indices=list(range(request.n)),
        )
        if not continues:
            self.wasted_tokens += work.restart()
        try:
            self._start(work)
            await work.parts.join()
        except BaseException as e:
            # Unsent tokens count as wasted, unless a streaming caller gets them with the error.
            if not (request.partial_interval_tokens and isinstance(e, RequestFailed)):
                self.wasted_tokens += work.progress.unsent_tokens
            raise
        self._suspects.finished(work.prompt)
        return [draft.sample() for draft in work.drafts]

    def _start(self, work: RoutedWork) -> None:
        work.parts.start(self._complete(work))

    async def _complete(self, work: RoutedWork) -> None:
        """Send the samples of `work` to engines until all of them have finished. Raises the same
        errors as `generate`."""
        request, dispatcher = work.request, self._dispatcher
        while await self._count_missing(work):
            suspect = self._suspect(work)
            if work.aborts >= MAX_ABORTS:
                raise work.error(tried=True)
            idle_s = self._clock() - max(work.arrived_s, dispatcher.heard_s[request.group])
            if idle_s >= request.timeout_s:
                raise work.error(tried=False)
            attempt = await dispatcher.admit(work, suspect)
            if attempt is None:
                raise work.error(tried=False)
            try:
                if await self._may_send(work, attempt):
                    await self._attempt(work, attempt)
            finally:
                dispatcher.release(attempt)
                self._pace.request_ended(dispatcher.idle)
        # The samples that had failed have now finished, so they are no longer under suspicion.
        if work.failures:
            self._suspects.clear_samples(work.prompt, work.indices)

    async def _count_missing(self, work: RoutedWork) -> int:
        """Apply the stop strings to the samples of `work`, and return how many are unfinished."""
        if work.stopper:
            removed = await work.stopper.settle({i: work.drafts[i] for i in work.indices})
            self.wasted_tokens += removed
        return len(work.missing)

    def _suspect(self, work: RoutedWork) -> SuspectPrompt | None:
        """Return the record of engine failures during the prompt of `work`, or None if the prompt
        is not suspected of causing any.

        Raises RequestFailed if the prompt is known to crash or hang engines.
        """
        suspect = self._suspects.about(work)
        if suspect is not None and suspect.deadly:
            self._suspects.refused(suspect)
            raise RequestFailed("the prompt crashes or hangs its engine, also alone", tried=True)
        return suspect

    async def _may_send(self, work: RoutedWork, attempt: LaneRequest) -> bool:
        """Return whether an attempt that has just been admitted to an engine may still be sent.

        While the attempt waited, another request with the same prompt may have changed the
        isolation that the prompt needs. An attempt that runs alone also needs an engine that is
        alive now: otherwise the prompt would be blamed for an earlier death.
        """
        suspect = attempt.suspect = self._suspect(work)
        required = suspect.isolation if suspect else Isolation.NONE
        if attempt.isolation is not required:
            return False
        if attempt.isolation is Isolation.ALONE:
            return await self._pool.alive(attempt.destination.engines) and _undisturbed(attempt)
        return True

    async def _attempt(self, work: RoutedWork, attempt: LaneRequest) -> None:
        """Send unfinished samples of `work` to one engine, and record the outcome.

        If samples remain unfinished, `_complete` makes another attempt. Raises RequestRejected or
        RequestFailed if the request must not be tried again.
        """
        request, engine = work.request, attempt.destination
        stops = self._stops[engine.group.name]
        # A partial sample that the caller sent for resuming may need no more tokens.
        for i in work.indices:
            finish_if_complete(work.drafts[i], request, stops)
        indices = work.missing[: attempt.samples]
        if not indices:
            return
        body = self._prepare(work, attempt, indices)
        legs = attempt.legs
        earlier_failures = attempt.suspect.failures if attempt.suspect else 0
        error_type = None
        try:
            await self._ask(work, attempt, body)
            work.fault = f"{engine.name} aborted the request"
        except _Cleared:
            self._close_legs(work, attempt)
            return
        except _Withdrawn:
            self.moved_samples += sum(not leg.ended for leg in legs)
            move = attempt.moves.get(None)
            work.target = move.target if move else None
            work.was_withdrawn = True
            self._close_legs(work, attempt)
            return
        except (EngineRefused, EngineUnreachable, EngineGone, AnswerInvalid) as e:
            work.fault = f"{engine.name}: {e}" if isinstance(e, EngineRefused) else str(e)
            if isinstance(e, EngineRefused) and e.status in OVERLOAD_STATUSES:
                self._close_legs(work, attempt)
                self._overloaded(work, attempt)
                return
            error_type = type(e)
            self._failed(work, attempt, e, earlier_failures)
        self._close_legs(work, attempt)
        if all(leg.draft.finish_reason for leg in legs):
            self._convict_others(work, attempt)
            return
        ev.emit(
            self._events,
            ev.Move,
            cause=work.fault,
            subject=engine.name,
            request=request.request_id,
            samples=len(work.missing),
            tokens=work.tokens,
        )
        if error_type is None:
            # The engine aborted the attempt without an error, as it may for a weight update.
            only_waited = attempt.queued == attempt.samples and not _undisturbed(attempt)
            if not only_waited and not any(leg.tokens for leg in legs):
                work.aborts += 1
        elif attempt.isolation is Isolation.ALONE:
            # The prompt ran alone. If its engine is still healthy, the request itself is at fault,
            # and fails after a timeout or after MAX_FAILURES failures.
            survived = await self._pool.alive(engine.engines)
            last_try = earlier_failures + 1 >= MAX_FAILURES or error_type is EngineTimeout
            if survived and last_try:
                raise work.error(tried=True)

    def _prepare(
        self, work: RoutedWork, attempt: LaneRequest, indices: list[int]
    ) -> dict[str, Any]:
        """Create a `Leg`, which receives the engine's tokens, for each of the samples `indices`,
        and return the request body to send."""
        request, engine = work.request, attempt.destination
        scored = len(request.input_ids) - request.score_from if request.score_from else 0
        legs = attempt.legs = {
            Leg(work.drafts[i], engine.name, engine.version or 0, scored): i for i in indices
        }
        if request.trace:
            for leg in legs:
                leg.times = LegTimes(self._clock())
        kinds = request.record_kinds()
        if kinds:
            first = first_recorded_input(request, work.drafts, indices)
            for leg in legs:
                inputs = len(request.input_ids) + len(leg.draft.output_ids)
                leg.kinds, leg.recorded_inputs = kinds, 0 if first is None else inputs - first
        stop_of = work.stopper.for_engine if work.stopper else None
        images = work.images() if work.images else None
        if images:
            for leg in legs:
                leg.prompt_tokens = len(request.input_ids)
        if request.seeds is None and _is_joined(attempt):
            # It may be deterministic, and would then use one seed for all unseeded requests.
            request = replace(request, seeds=[secrets.randbits(31) for _ in range(request.n)])
        body = request_body(request, work.drafts, indices, self._interval_tokens, stop_of, images)
        # Other requests wait for this attempt's first token if it uploads images, tests a suspected
        # prompt, or goes to an overloaded engine. Only a stream shows that token early. A request
        # that scores its input is not streamed: it generates one token, and the stream's decoder
        # (`decode_event`) would drop the input's log-probs.
        if not scored and (images or attempt.suspect or attempt.lane.window(self._clock())):
            body["stream"] = True
        attempt.streamed = body["stream"]
        attempt.forked = len(legs) > 1 and isinstance(body["sampling_params"], dict)
        return body

    def _convict_others(self, work: RoutedWork, attempt: LaneRequest) -> None:
        """Mark as faulty the engines that gave non-finite log-probs for samples that another engine
        has now finished.

        The successful `attempt` shows that neither the prompt nor the weights cause the NaN. A
        joined engine's answer shows nothing, because its worker may have forged it.
        """
        if not work.not_finite or _is_joined(attempt):
            return
        sound = attempt.destination
        cause = f"its log-probs were not finite for a request that {sound.name} then answered"
        for engines in work.not_finite:
            wrong = [e for e in engines if e not in sound.engines and not e.gone.is_set()]
            names = [engine.name for engine in wrong if engine.convict(cause)]
            if names:
                ev.emit(
                    self._events,
                    ev.Fault,
                    phase=ev.Symptom.WRONG_LOGPROBS,
                    verdict=ev.Verdict.PERSISTENT,
                    parts=names,
                    cause=cause,
                )

    def _overloaded(self, work: RoutedWork, attempt: LaneRequest) -> None:
        """Back off from an engine that refused the attempt as overloaded, and report the overload
        at most once per OVERLOAD_EVENT_S."""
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
            self._reported_refusals = self.refused_requests
            self._reported_s = self._clock()

    def _failed(
        self, work: RoutedWork, attempt: LaneRequest, error: Exception, earlier_failures: int
    ) -> None:
        """Handle an attempt that ended with `error`: discard any invalid tokens, and put the engine
        and the prompt under suspicion.

        Raises RequestRejected if one of the job's own engines refused the prompt itself as invalid.
        A joined engine's refusal is a failure like any other, which leads to an own engine.
        """
        engine = attempt.destination
        lengths, was_read = work.lengths, work.prompt_was_read
        if isinstance(error, EngineRefused):
            if 400 <= error.status < 500 and not _is_joined(attempt):
                if not work.tokens:
                    raise RequestRejected(error.message) from error
                # The engine refused to continue partial samples. The prompt alone may be valid, so
                # start those samples over.
                self.wasted_tokens += work.restart()
        # Have the engine's health checked, unless the request has merely exceeded a timeout of its
        # own that is shorter than the engine's.
        elif type(error) is not EngineTimeout or work.request.timeout_s >= self._engine_timeout_s:
            engine.suspect(str(error))
        if isinstance(error, AnswerInvalid):
            self.wasted_tokens += sum(leg.undo() for leg in attempt.legs)
        if isinstance(error, NotFinite):
            work.not_finite.append(engine.engines)
        work.failures += 1
        self._balancer.back_off(engine.engines)
        # Do not suspect the prompt if its engine ended for a known reason, such as a planned stop.
        # `fatal` is then False, and it is None while the engine is still running.
        prompt_is_blameless = any(e.incident.fatal is False for e in engine.engines)
        if not prompt_is_blameless:
            self._suspects.failed(
                work.prompt,
                engine.engines,
                earlier=earlier_failures,
                isolated=attempt.isolation is not Isolation.NONE,
                was_read=was_read,
                lengths=lengths,
                left_stall=work.left_stall,
            )

    async def _ask(self, work: RoutedWork, attempt: LaneRequest, body: dict[str, Any]) -> None:
        """Send `body` to the attempt's engine, and append the returned tokens to their samples.

        Return once the engine has finished or aborted every sample. Raise if the engine fails, is
        retired or makes no progress, if the balancer withdraws the attempt, or if its prompt has
        proved harmless and must make way for another suspected prompt. Messages that an engine
        sends after its retirement are ignored.
        """
        engine, lane, progress = attempt.destination, attempt.lane, work.progress
        heard_s, group = self._dispatcher.heard_s, work.request.group
        measure = self._pace.listen(attempt, len(work.request.input_ids))
        balancer = self._balancer
        # The engine's messages name a sample by its position in this list. Copy the list, because
        # moving a sample to another engine removes its leg from `attempt.legs`.
        legs = list(attempt.legs)
        read_before = work.prompt_was_read
        if read_before:
            self._start_rest(work, attempt)

        def take(message: dict[str, Any]) -> None:
            """Append the tokens in one message of the engine to their sample, and record the
            progress."""
            # A prefill/decode pair can still deliver messages just after the attempt has ended.
            if engine.gone.is_set() or attempt.answer is None:
                raise EngineGone(f"{engine.name} was retired: {engine.reason}")
            index = message.get("index", 0)
            if not isinstance(index, int) or not 0 <= index < len(legs):
                raise AnswerInvalid(f"{engine.name}: sample {index!r} was not asked for")
            leg, now_s = legs[index], self._clock()
            new = leg.take(message)
            if new:
                self.drawn_tokens += new
                heard_s[group] = lane.heard_s = attempt.heard_s = now_s
                engine.made_progress(now_s)
                measure(leg, new)
                if attempt.queued and new == leg.tokens:
                    self._first_token(work, attempt, leg, read_before=read_before)
                balancer.grew(attempt, new)
            if leg.times is not None:
                leg.times.record(now_s, message, leg.ended)
            progress.grew(leg.draft)
            if leg.ended:
                balancer.leg_ended(attempt, leg)
                if leg.draft.finish_reason is None:
                    self._aborted(work, attempt, leg, new)
            if attempt.suspect is not None:
                self._clear_if_past(work, attempt, attempt.suspect)

        def advanced_s() -> float:
            """Return when the attempt last made progress, for its time limit.

            Reading image files and installing weights both count as progress, because each has its
            own time limit.
            """
            if "image_data" in body and not body["image_data"].was_read:
                return self._clock()
            installing = any(e.state is EngineState.INSTALLING for e in engine.engines)
            return self._clock() if installing else lane.progress_s(attempt)

        limit_s = min(self._engine_timeout_s, work.request.timeout_s)
        answer = asyncio.create_task(engine.client.generate(body, take, LONGEST_REQUEST_S))
        gone = asyncio.create_task(engine.gone.wait())
        attempt.answer = answer
        balancer.begin(attempt)
        try:
            async with stall_limit(limit_s, advanced_s):
                await asyncio.wait({answer, gone}, return_when=asyncio.FIRST_COMPLETED)
            if not answer.done():
                raise EngineGone(f"{engine.name} was retired: {engine.reason}")
            if answer.cancelled():
                raise _Withdrawn
            answer.result()
        except TimeoutError:
            raise EngineTimeout(f"{engine.name} /generate: no answer in {limit_s:.3g} s") from None
        finally:
            gone.cancel()
            answer.cancel()
            attempt.answer = None
            balancer.end(attempt)
        if not all(leg.ended for leg in legs):
            raise AnswerInvalid(f"{engine.name} did not answer all of {len(legs)} samples")

    def _first_token(
        self, work: RoutedWork, attempt: LaneRequest, leg: Leg, *, read_before: bool
    ) -> None:
        """Record that `leg` has produced its first token, so its engine has finished the prefill.

        `read_before` is whether some engine had already prefilled this prompt before the attempt.
        """
        prompt_tokens = len(work.request.input_ids)
        is_first_leg = attempt.queued == attempt.samples
        earlier_tokens = len(leg.draft.output_ids) - leg.tokens
        if earlier_tokens:
            self.reprefilled_tokens += max(0, prompt_tokens + earlier_tokens - leg.cached_tokens)
        elif is_first_leg and read_before:
            # SGLang prefills a prompt with `n > 1` once, and reports that prefill as a cache hit of
            # each sample. Those cached tokens were thus computed for this attempt.
            cached = 0 if attempt.forked else leg.cached_tokens
            self.reprefilled_tokens += max(0, prompt_tokens - cached)
        if is_first_leg:
            self._start_rest(work, attempt)
        self._dispatcher.started(attempt)

    def _start_rest(self, work: RoutedWork, attempt: LaneRequest) -> None:
        """Split off the unfinished samples that `attempt` does not include as separate work, so
        that other engines can run them.

        Call this only after an engine has prefilled the prompt. Otherwise a prompt that crashes
        engines would crash several at once.
        """
        rest = sorted({*work.missing}.difference(attempt.legs.values()))
        if rest and self._balancer.may_divide(work):
            self._start(work.split_off(rest))

    def _aborted(self, work: RoutedWork, attempt: LaneRequest, leg: Leg, new: int) -> None:
        """Handle a sample that its engine aborted, with `new` tokens in the last message.

        If the balancer asked for the abort to move the sample, continue it on the target engine.
        """
        stops = self._stops[attempt.destination.group.name]
        self.wasted_tokens += cut_at_end(leg.draft, work.request, stops, new)
        if leg in attempt.moves:
            self._close_leg(work, attempt, leg)
            self.moved_samples += 1
            index = attempt.legs.pop(leg)
            self._start(work.split_off([index], attempt.moves[leg].target))

    def _clear_if_past(
        self, work: RoutedWork, attempt: LaneRequest, suspect: SuspectPrompt
    ) -> None:
        """Stop suspecting the samples of `work` once they have grown past the length at which their
        engine failed.

        They must pass it by more than one streamed message per sample, because the failed engine
        may have generated that many tokens without sending them. Raises _Cleared to end the attempt
        if another suspected prompt is waiting to run alone.
        """
        reached, lengths = suspect.reached_tokens, work.lengths
        beyond = [lengths[i] - reached[i] for i in work.missing if i in reached]
        if beyond and sum(beyond) <= self._interval_tokens * attempt.samples:
            return
        attempt.suspect = None
        self._suspects.clear_samples(work.prompt, work.indices)
        if attempt.isolation is Isolation.ALONE:
            others = self._dispatcher.waiting[work.request.group, Isolation.ALONE]
            if others and work.missing and work.continues:
                raise _Cleared
            self._dispatcher.end_isolation(attempt)

    def _close_leg(self, work: RoutedWork, attempt: LaneRequest, leg: Leg) -> None:
        """Record which engine wrote the leg's tokens and when, and finish the sample if it needs no
        more tokens."""
        engine = attempt.destination
        leg.credit(source_of(engine.engines))
        finish_if_complete(leg.draft, work.request, self._stops[engine.group.name])
        if leg.times is not None:
            trace = leg.times.to_json(leg.engine, leg.tokens, work.arrived_s, self._clock())
            leg.draft.legs.append(trace)

    def _close_legs(self, work: RoutedWork, attempt: LaneRequest) -> None:
        """Do the bookkeeping for each sample of an attempt that has ended.

        Unfinished samples keep their tokens if another engine can continue them. Otherwise they
        start over.
        """
        for leg in attempt.legs:
            self._close_leg(work, attempt, leg)
            if leg.draft.finish_reason is None:
                self.continued_tokens += leg.tokens
        if not work.continues:
            self.continued_tokens -= work.tokens
            self.wasted_tokens += work.restart()


def _is_joined(attempt: LaneRequest) -> bool:
    return attempt.destination.engines[0].plan.role is EngineRole.JOINED


def _undisturbed(attempt: LaneRequest) -> bool:
    """Return whether the attempt's engines have served without interruption since its admission."""
    return all(
        e.state is EngineState.SERVING and e.history.watched_mono_s <= attempt.sent_s
        for e in attempt.destination.engines
    )
