"""Counts each engine's load, and starts the moves that placement.py chooses.

A *running* sample moves through an abort. Its engine sends the last tokens and frees the cache, and
the router continues the sample on the target. If the abort is lost, the sample simply stays.

*Queued* samples have no id to abort, so their request is withdrawn by closing its connection. That
waits for the engine's next token of any request. A prompt that has hung its engine thus stays there
and is blamed, instead of hanging the next one. A data-parallel engine sends tokens although one of
its ranks hangs, so a request is withdrawn only once.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple
from weakref import WeakKeyDictionary

from torchtitan_rl_ft.concurrency.tasks import in_background
from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.errors import ENGINE_ERRORS
from torchtitan_rl_ft.engines.pair import Server
from torchtitan_rl_ft.engines.samples import Leg
from torchtitan_rl_ft.planning.sample_costs import part_size, pass_cost, splitting_pays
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
"""Limits the work in one turn of the event loop."""

MOVE_S = 5.0
"""A move that has not happened after this time no longer counts toward the loads."""

FIRST_BACKOFF_S, LONGEST_BACKOFF_S = 5.0, 300.0
"""An engine is no target of moves for this long after a request has failed there. A failure after
that wait doubles it, and a sample that finishes there ends and resets it."""

Samples = tuple[LaneRequest, Leg | None]
"""One running sample of an attempt, or with None, all its samples, which are queued."""


class _Backoff(NamedTuple):
    length_s: float
    until_s: float


class Balancer:
    """The router reports each attempt's progress here, and the dispatcher asks for the loads.
    `weight` is above 1 for a slow engine."""

    def __init__(
        self, clock: Callable[[], float], weight: Callable[[Server], float], suspects: Suspects
    ) -> None:
        self._clock, self.weight, self._suspects = clock, weight, suspects
        self._attempts: dict[int | None, dict[LaneRequest, None]] = defaultdict(dict)  # by slot
        self._context_tokens: dict[int | None, int] = defaultdict(int)  # by slot
        self._lengths: dict[str, AnswerLengths] = defaultdict(AnswerLengths)  # by engine group
        self._moving: dict[Samples, Move] = {}
        self._withdrawals: dict[int | None, list[LaneRequest]] = {}  # by slot
        self._backoffs: WeakKeyDictionary[Engine, _Backoff] = WeakKeyDictionary()
        self.idle_time = IdleTime(clock)

    # Counting ---------------------------------------------------------------------------------

    def load(self, server: Server) -> float:
        return pass_cost(server.in_flight, self._context_tokens[server.slot])

    def begin(self, attempt: LaneRequest) -> None:
        self._attempts[attempt.slot][attempt] = None
        attempt.in_flight = len(attempt.legs)
        attempt.destination.begin(attempt.in_flight)
        self._add_tokens(attempt, attempt.work.context_tokens(attempt.in_flight))
        self.idle_time.update()

    def grew(self, attempt: LaneRequest, tokens: int) -> None:
        """Count new tokens. They show that the engine works, so queued requests may leave it."""
        self._add_tokens(attempt, tokens)
        for queued in self._withdrawals.pop(attempt.slot, ()):
            if (queued, None) in self._moving and queued.queued == queued.samples:
                queued.withdraw()

    def leg_ended(self, attempt: LaneRequest, leg: Leg) -> None:
        work, tokens = attempt.work, len(leg.draft.output_ids)
        if leg.draft.finish_reason:
            if work.streamed:
                self._lengths[work.request.group].add(tokens)
            for engine in attempt.destination.engines:
                self._backoffs.pop(engine, None)
        self._remove(attempt, 1, len(work.request.input_ids) + tokens)
        self._moving.pop((attempt, leg), None)

    def end(self, attempt: LaneRequest) -> None:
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
        """Keep moves away from engines on which a request has failed. One that fails every request
        but answers its probes has no load, and would attract healthy samples again and again."""
        now_s = self._clock()
        for engine in engines:
            last = self._backoffs.get(engine)
            if last is None or now_s >= last.until_s:  # the failures of one burst count once
                length_s = min(2 * last.length_s, LONGEST_BACKOFF_S) if last else FIRST_BACKOFF_S
                self._backoffs[engine] = _Backoff(length_s, now_s + length_s)

    def may_receive(self, server: Server) -> bool:
        """False during a back-off. A pair shares its prefill engine with healthy pairs, so it
        waits only while both of its engines do."""
        backoffs = map(self._backoffs.get, server.engines)
        return any(backoff is None or self._clock() >= backoff.until_s for backoff in backoffs)

    def may_divide(self, work: RoutedWork) -> bool:
        """Samples are neither split nor moved while they test a suspected prompt or engine."""
        return not work.not_finite and self._suspects.about(work) is None

    def samples_per_engine(self, work: RoutedWork, engines: int) -> int:
        """How many of its unfinished samples should go to one of so many engines. Images and
        episodes share more than a prompt's tokens, so they are not split."""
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
        """See `AnswerLengths.head_start`. A single sample adds little load, and needs none."""
        request = work.request
        if request.n <= 1:
            return 0
        return self._lengths[request.group].head_start(work.max_new_tokens)

    def rebalance(self, group: str, engines: Sequence[EngineLoad]) -> None:
        """Start the moves that pay among the `engines` of a group."""
        now_s = self._clock()
        by_slot = {engine.slot: engine for engine in engines}
        self._moving = {k: m for k, m in self._moving.items() if now_s - m.asked_s < MOVE_S}
        for (attempt, _), move in self._moving.items():
            if attempt.slot in by_slot and move.target in by_slot:
                by_slot[attempt.slot].load -= move.load
                by_slot[move.target].load += move.load
        # Among equals, the last in an engine's queue has the longest wait.
        planned = plan_moves(engines, lambda slot: list(self._movables(group, slot))[::-1])
        for movable, target in itertools.islice(planned, MOVES_AT_ONCE):
            attempt, leg = movable.what
            self._moving[attempt, leg] = attempt.moves[leg] = Move(target, movable.load, now_s)
            if leg is None:
                self._withdrawals.setdefault(attempt.slot, []).append(attempt)
            else:
                in_background(_abort(attempt.destination.engines[-1], leg))

    def _movables(self, group: str, slot: int) -> Iterator[Movable[Samples]]:
        """What can leave the engine, oldest first."""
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
        is_pair = len(attempt.destination.engines) > 1  # its tokens say nothing about its prefill
        return not (is_pair or attempt.work.was_withdrawn or (attempt, None) in self._moving)

    def _running(self, attempt: LaneRequest) -> Iterator[Movable[Samples]]:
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
        """Moving costs no prefill, unless the engine may have begun it, as for the `first` in its
        queue and for forked samples, or has the earlier turns of an episode."""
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
    with contextlib.suppress(*ENGINE_ERRORS):  # the sample's own stream shows a fault
        await engine.client.abort(leg.request_id, MOVE_S)
