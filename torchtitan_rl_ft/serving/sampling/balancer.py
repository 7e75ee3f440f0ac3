"""Tracks each engine's load, and carries out the moves that placement.py chooses.

A *running* sample is moved by aborting it. Its engine sends the last tokens and frees the cache,
and the router continues the sample on the target. If the abort gets lost, the sample stays where it
is.

*Queued* samples have no id yet that an abort could name. Their attempt is *withdrawn* instead, by
closing its connection. This waits until the engine sends a token for any request, which shows that
it is not hung. A prompt that has hung its engine thus stays there and is blamed, instead of hanging
the next engine. A data-parallel engine keeps sending tokens while one of its ranks hangs, so each
part is withdrawn at most once.

An engine that is *set aside* stalls, and would act on no abort. Its attempts are withdrawn at once,
whether they are queued or running. One of them may have caused the stall, so a part does this only
once. If it hangs the next engine too, it stays there and is blamed.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple
from weakref import WeakKeyDictionary

from torchtitan_rl_ft.base.concurrency.tasks import in_background
from torchtitan_rl_ft.config.planning.sample_costs import part_size, pass_cost, splitting_pays
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.errors import ENGINE_ERRORS
from torchtitan_rl_ft.serving.engines.pair import Server
from torchtitan_rl_ft.serving.engines.samples import Leg
from torchtitan_rl_ft.serving.sampling.engine_speed import EngineSpeeds
from torchtitan_rl_ft.serving.sampling.idle_time import IdleTime
from torchtitan_rl_ft.serving.sampling.lanes import LaneRequest, Move
from torchtitan_rl_ft.serving.sampling.placement import (
    AnswerLengths,
    EngineLoad,
    Movable,
    plan_moves,
)
from torchtitan_rl_ft.serving.sampling.suspects import Suspects
from torchtitan_rl_ft.serving.sampling.work import RoutedWork

MOVES_AT_ONCE = 64
"""The most moves that one `rebalance` starts, so that it does not block the event loop for long."""

MOVE_S = 5.0
"""Samples that were asked to move count toward the target engine's load for at most this long. If
they have not moved by then, the samples count for their present engine again."""

FIRST_BACKOFF_S, LONGEST_BACKOFF_S = 5.0, 300.0
"""The first and the longest time for which no samples are moved to an engine after a request has
failed there.

A further failure after the wait doubles the time. A sample that finishes on the engine ends the
wait and resets the time.
"""

Samples = tuple[LaneRequest, Leg | None]
"""Identifies what moves: (attempt, leg) is one running sample, and (attempt, None) is all samples
of an attempt that is still queued."""


class _Backoff(NamedTuple):
    """The length and the end of a period in which no samples are moved to an engine."""

    length_s: float
    until_s: float


class Balancer:
    """Keeps the engines' loads even, by splitting requests over engines and by moving samples.

    The router reports the progress of each attempt here. The dispatcher reads the loads to place
    new work, and calls `rebalance` periodically.
    """

    def __init__(
        self, clock: Callable[[], float], interval_tokens: int, suspects: Suspects
    ) -> None:
        self._clock, self._suspects = clock, suspects
        self.speeds = EngineSpeeds(clock, interval_tokens, self.load, self._unread_tokens)
        self._attempts: dict[int | None, dict[LaneRequest, None]] = defaultdict(dict)
        """The attempts (HTTP requests) in flight on each engine slot, oldest first. The inner dict
        is an ordered set."""

        self._context_tokens: dict[int | None, int] = defaultdict(int)
        """For each slot, the total number of prompt and output tokens of its samples in flight."""

        self._lengths: dict[str, AnswerLengths] = defaultdict(AnswerLengths)
        """The estimate of answer lengths for each engine group."""

        self._moving: dict[Samples, Move] = {}
        """The moves that have been requested and have not happened yet."""

        self._withdrawals: dict[int | None, list[LaneRequest]] = {}
        """For each slot, the queued attempts that are to move to another engine. Their connections
        are closed as soon as the slot's engine sends a token, which shows that it is not hung."""

        self._backoffs: WeakKeyDictionary[Engine, _Backoff] = WeakKeyDictionary()
        self.idle_time = IdleTime(clock)

    # Counting ---------------------------------------------------------------------------------

    def load(self, server: Server) -> float:
        """Return the load of the engine's samples in flight, counted in tokens."""
        return pass_cost(server.in_flight, self._context_tokens[server.slot])

    def _unread_tokens(self, server: Server) -> int:
        """Return the most tokens that the engine has yet to prefill."""
        return sum(a.context_tokens for a in self._attempts[server.slot] if a.queued)

    def begin(self, attempt: LaneRequest) -> None:
        """Count an attempt's samples in its engine's load, as the attempt is sent."""
        self._attempts[attempt.slot][attempt] = None
        attempt.in_flight = len(attempt.legs)
        attempt.destination.begin(attempt.in_flight)
        self._add_tokens(attempt, attempt.work.context_tokens(attempt.in_flight))
        self.idle_time.update()

    def grew(self, attempt: LaneRequest, tokens: int) -> None:
        """Add an attempt's new `tokens` to its engine's load.

        The tokens also show that the engine is not hung, so cancel the attempts in its queue that
        were waiting to move to another engine.
        """
        self._add_tokens(attempt, tokens)
        for queued in self._withdrawals.pop(attempt.slot, ()):
            if (queued, None) in self._moving and queued.queued == queued.samples:
                queued.withdraw()

    def leg_ended(self, attempt: LaneRequest, leg: Leg) -> None:
        """Remove a finished or aborted sample from its engine's load.

        A finished sample also updates the estimate of answer lengths, and ends the engine's
        back-off.
        """
        work, tokens = attempt.work, len(leg.draft.output_ids)
        if leg.draft.finish_reason:
            if work.streamed:
                self._lengths[work.request.group].add(tokens)
            for engine in attempt.destination.engines:
                self._backoffs.pop(engine, None)
        self._remove(attempt, 1, len(work.request.input_ids) + tokens)
        self._moving.pop((attempt, leg), None)

    def end(self, attempt: LaneRequest) -> None:
        """Remove what is left of an ended attempt from its engine's load, and forget its moves."""
        del self._attempts[attempt.slot][attempt]
        if attempt.in_flight:
            self._remove(attempt, attempt.in_flight, attempt.context_tokens)
        for leg in attempt.moves:
            self._moving.pop((attempt, leg), None)

    def _add_tokens(self, attempt: LaneRequest, tokens: int) -> None:
        attempt.context_tokens += tokens
        self._context_tokens[attempt.slot] += tokens

    def _remove(self, attempt: LaneRequest, samples: int, tokens: int) -> None:
        attempt.in_flight -= samples
        attempt.destination.end(samples)
        self._add_tokens(attempt, -tokens)
        self.idle_time.update()

    # Splitting and moving ---------------------------------------------------------------------

    def back_off(self, engines: Sequence[Engine]) -> None:
        """Stop moving samples to `engines` for a while, because a request has failed there.

        An engine that fails every request but passes its health probes has no load. Without a
        back-off, it would attract healthy samples again and again.
        """
        now_s = self._clock()
        for engine in engines:
            last = self._backoffs.get(engine)
            # Failures during a back-off do not lengthen it, so a burst of failures counts once.
            if last is None or now_s >= last.until_s:
                length_s = min(2 * last.length_s, LONGEST_BACKOFF_S) if last else FIRST_BACKOFF_S
                self._backoffs[engine] = _Backoff(length_s, now_s + length_s)

    def may_receive(self, server: Server) -> bool:
        """Return whether samples may be moved to `server`, which is not so during its back-off.

        A prefill/decode pair is excluded only while both of its engines are backing off, because
        healthy pairs may share its prefill engine.
        """
        backoffs = map(self._backoffs.get, server.engines)
        return any(backoff is None or self._clock() >= backoff.until_s for backoff in backoffs)

    def may_divide(self, work: RoutedWork) -> bool:
        """Return whether the samples of `work` may be split over engines or moved.

        That is forbidden while their prompt is suspected of making engines fail, or while they are
        being retried after an engine returned non-finite log-probs.
        """
        return not work.not_finite and self._suspects.about(work) is None

    def samples_per_engine(self, work: RoutedWork, engines: int) -> int:
        """Return how many unfinished samples of `work` to send to one engine, out of `engines`.

        The samples are split only if the extra prefills are cheap compared with their decoding.
        Requests with images and turns of episodes are never split, because their samples share more
        than the prompt's tokens.
        """
        request, missing = work.request, len(work.missing)
        if work.images or request.affinity:
            return missing
        if not work.streamed or not self.may_divide(work):
            return missing
        remaining_tokens = self._remaining(work, work.tokens / missing)
        if not splitting_pays(len(request.input_ids), remaining_tokens):
            return missing
        return min(missing, part_size(request.n, engines))

    def head_start(self, work: RoutedWork) -> int:
        """Return how many tokens a ready engine must decode before it may take `work` in place of
        an engine that is still installing a version (see `AnswerLengths.head_start`).

        A request for a single sample adds little load, so it need not wait.
        """
        request = work.request
        if request.n <= 1:
            return 0
        return self._lengths[request.group].head_start(work.max_new_tokens)

    def rebalance(self, group: str, engines: Sequence[EngineLoad]) -> None:
        """Start the moves that are worth their cost among the `engines` of a group.

        A running sample is aborted now. A queued attempt is withdrawn when its engine next sends a
        token. In both cases, the router then sends the samples to their target. If there are any
        `engines`, samples also leave those that are set aside.
        """
        now_s = self._clock()
        by_slot = {engine.slot: engine for engine in engines}
        if engines:
            for slot in [slot for slot in self._attempts if slot not in by_slot]:
                self._leave_stall(group, slot)
        self._moving = {k: m for k, m in self._moving.items() if now_s - m.asked_s < MOVE_S}
        # Count the moves that are under way as done, so that the same imbalance is not fixed twice.
        for (attempt, _), move in self._moving.items():
            if attempt.slot in by_slot and move.target in by_slot:
                by_slot[attempt.slot].load -= move.load
                by_slot[move.target].load += move.load
        # List the newest attempts first. If moves cost the same, the attempt at the end of the
        # engine's queue should go, because it would wait the longest.
        planned = plan_moves(engines, lambda slot: list(self._movables(group, slot))[::-1])
        for movable, target in itertools.islice(planned, MOVES_AT_ONCE):
            attempt, leg = movable.what
            self._moving[attempt, leg] = attempt.moves[leg] = Move(target, movable.load, now_s)
            if leg is None:
                self._withdrawals.setdefault(attempt.slot, []).append(attempt)
            else:
                in_background(_abort(attempt.destination.engines[-1], leg))

    def _leave_stall(self, group: str, slot: int | None) -> None:
        """If the engine in `slot` is set aside, withdraw its attempts that may move."""
        for attempt in self._attempts[slot]:
            work, engine = attempt.work, attempt.destination.engines[0]
            if not engine.aside or work.request.group != group or work.left_stall:
                continue
            has_no_token = attempt.queued == attempt.samples
            if (work.interruptible or has_no_token) and self.may_divide(work):
                work.left_stall = engine.incident
                attempt.withdraw()

    def _movables(self, group: str, slot: int) -> Iterator[Movable[Samples]]:
        """Yield the samples that could be moved off the engine in `slot`, oldest first."""
        queue_position = 0
        for attempt in self._attempts[slot]:
            work = attempt.work
            is_queued = attempt.queued == attempt.samples
            if is_queued:
                queue_position += 1
            if work.request.group != group or not attempt.streamed or not self.may_divide(work):
                continue
            if not is_queued:
                yield from self._running(attempt)
            elif self._may_withdraw(attempt):
                yield self._queued(attempt, first=queue_position == 1)

    def _may_withdraw(self, attempt: LaneRequest) -> bool:
        """Return whether a queued attempt may be taken out of its engine's queue."""
        # A prefill/decode pair's tokens come from its decode engine, so they do not show whether
        # its prefill engine is hung.
        is_pair = len(attempt.destination.engines) > 1
        return not (is_pair or attempt.work.was_withdrawn or (attempt, None) in self._moving)

    def _running(self, attempt: LaneRequest) -> Iterator[Movable[Samples]]:
        """Yield a candidate for a move for each running sample of `attempt` that can be aborted."""
        work = attempt.work
        if not work.interruptible:
            return
        for leg in attempt.legs:
            if leg.request_id and not leg.ended and (attempt, leg) not in self._moving:
                tokens = len(leg.draft.output_ids)
                context = len(work.request.input_ids) + tokens
                remaining = self._remaining(work, tokens)
                yield Movable((attempt, leg), 1, pass_cost(1, context), context, remaining)

    def _queued(self, attempt: LaneRequest, *, first: bool) -> Movable[Samples]:
        """Return one candidate for a move, with all samples of an attempt that is still queued.

        Moving them usually repeats no prefill. It does if the engine may have begun their prefill,
        which is so for the `first` attempt in its queue and for one with `n > 1` (`forked`). It
        also does if the engine has cached the earlier turns of their episode.
        """
        work, samples = attempt.work, len(attempt.legs)
        tokens = sum(len(leg.draft.output_ids) for leg in attempt.legs)
        loses_prefill = first or attempt.forked or work.request.affinity
        prefill = len(work.request.input_ids) + tokens if loses_prefill else 0
        load = pass_cost(samples, attempt.context_tokens)
        remaining = self._remaining(work, tokens / samples)
        return Movable((attempt, None), samples, load, prefill, remaining)

    def _remaining(self, work: RoutedWork, tokens: float) -> float:
        return self._lengths[work.request.group].remaining(tokens, work.max_new_tokens)


async def _abort(engine: Engine, leg: Leg) -> None:
    """Ask the engine to abort a running sample, so that the sample can move."""
    # If the engine has failed, the router learns that from the sample's own stream.
    with contextlib.suppress(*ENGINE_ERRORS):
        await engine.client.abort(leg.request_id, MOVE_S)
