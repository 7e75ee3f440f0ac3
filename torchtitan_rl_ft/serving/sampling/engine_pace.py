"""Measures how fast each engine generates, and decides how much less work a slow one gets.

An engine is compared with the others of its group. A slow one is *spared*: its samples weigh more
when the least busy engine is chosen. With little work, its pace no longer compares with its peers',
so now and then it gets a full share until the next verdict.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.pair import Server
from torchtitan_rl_ft.engines.samples import Leg
from torchtitan_rl_ft.events import slow_parts
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.liveness.pace import Effort, Finding, Pace, Round
from torchtitan_rl_ft.liveness.thresholds import FIRST_REST, LONGEST_REST, NORMAL
from torchtitan_rl_ft.serving.sampling.lanes import LaneRequest
from torchtitan_rl_ft.storage import pause

LONGEST_STEP_S = 600.0
"""Without new versions, a step is taken to last this long."""

SLICE_S = 20.0
"""While several engines work, a longer step counts as several of this length. Moves keep their
loads alike over such a time, so they compare well, and a slow one is found within the step."""

MAX_WEIGHT = 1e6

SAMPLE_TOKENS = 256
"""Starting and ending a sample costs at most as much as computing this many tokens."""

_PASSES = 1
"""The position of that unit in an engine's `Effort.work`."""


@dataclass
class _Sparing:
    weight: float
    rest: int = FIRST_REST
    rounds_left: int = FIRST_REST

    def update(self, name: str, judged: Round) -> None:
        slowdown = judged.slowdowns.get(name)
        slow = slowdown is not None and slowdown.least >= NORMAL
        if not self.rounds_left:
            if slow:
                self.rounds_left = self.rest = min(2 * self.rest, LONGEST_REST)
            return
        if slowdown is not None and slowdown.normal:
            self.rounds_left = 0
        else:
            self.rounds_left -= 1
        if slow:  # A smaller batch has not helped if it still finishes last, or has longer passes.
            own = judged.efforts[name]
            peers = [effort for peer, effort in judged.efforts.items() if peer != name]
            late = max(
                1.0,
                own.seconds / max(peer.seconds for peer in peers),
                _pass_s(own) / max(map(_pass_s, peers)),
            )
            self.weight = min(self.weight * late, MAX_WEIGHT)


@dataclass(slots=True)
class _Meter:
    """The work of one engine incarnation in this step."""

    engine: Engine
    number: int
    sparing: _Sparing | None = None
    heard_s: float = float("-inf")
    busy_s: float = 0.0
    passes: int = 0  # of the model, since the start; each gives every running sample a token
    earlier_passes: int = 0
    tokens: int = 0
    samples: int = 0
    attended: int = 0  # pairs of a new token and an earlier one
    prefilled: int = 0
    prefill_attended: int = 0

    def take(self) -> Effort:
        """Each unit weighs one kind of work as highly as is plausible. New samples and prefill are
        no units by themselves, as they can be 0. Prefill costs no more per token than decoding."""
        tokens, starts = self.tokens, SAMPLE_TOKENS * self.samples
        decode = tokens, self.passes - self.earlier_passes, self.attended, tokens + starts
        both = tokens + self.prefilled, self.attended + self.prefill_attended
        effort = Effort(self.busy_s, (*decode, *both))
        self.busy_s = 0.0
        self.earlier_passes = self.passes
        self.tokens = self.samples = self.attended = self.prefilled = self.prefill_attended = 0
        return effort


class EnginePace:
    def __init__(self, events: EventSink, clock: Callable[[], float]) -> None:
        self._events, self._clock = events, clock
        self._paused_s = pause.paused_s()
        self._meters: dict[str, _Meter] = {}
        self._numbers = itertools.count()
        named = slow_parts.still_named(events)
        self._paces: dict[str, Pace] = defaultdict(lambda: Pace(named))  # by engine group
        self._version = 0
        self._step_began_s = clock()
        self._was_idle = False

    def weight(self, server: Server) -> float:
        """How many samples on a healthy engine each of its samples counts as."""
        sparing = self._meter(server.engines[-1]).sparing
        return sparing.weight if sparing and sparing.rounds_left else 1.0

    def listen(self, attempt: LaneRequest, prompt_tokens: int) -> Callable[[Leg, int], None]:
        """Call this before a request is sent. Call the result for each message with new tokens,
        with their number, once `attempt.heard_s` is its time."""
        destination = attempt.destination
        first_pass: dict[Leg, int] = {}
        last_heard_in_step: dict[Leg, float] = {}
        version = destination.version or 0
        if version > self._version:
            self._end_step()
            self._version, self._was_idle = version, False
        meters = [self._meter(e) for e in destination.engines] or self._meters.values()
        passes_before = {meter.number: meter.passes for meter in meters}

        def heard(leg: Leg, new: int) -> None:
            meter = self._meter(destination.engines[-1])  # a pair's decode engine
            since_s, tokens = meter.heard_s, leg.tokens
            if attempt.sent_s > since_s:
                since_s = max(since_s, _busy_since_s(meter.engine, attempt))
            meter.busy_s += attempt.heard_s - since_s
            meter.heard_s = attempt.heard_s
            context = prompt_tokens + len(leg.draft.output_ids) - new
            if leg not in first_pass:  # it may have waited in the engine's queue
                first_pass[leg] = max(passes_before.get(meter.number, 0), meter.passes - tokens)
                prefilled = max(0, context - leg.cached_tokens)
                meter.samples += 1
                meter.prefilled += prefilled
                meter.prefill_attended += prefilled * (context - prefilled // 2)
            # a full cache may have sent it back to the queue
            if last_heard_in_step.get(leg) != self._step_began_s:
                last_heard_in_step[leg] = self._step_began_s
                first_pass[leg] = max(first_pass[leg], meter.passes - tokens)
            passes = first_pass[leg] + tokens
            if passes > meter.passes:
                meter.passes = passes
            meter.tokens += new
            meter.attended += new * (context + new // 2)
            if attempt.heard_s - self._step_began_s >= SLICE_S and self._peers_work(meter):
                self._end_step()

        return heard

    def request_ended(self, idle: bool) -> None:
        """A step ends with a new version, and before that when the engines first become `idle`."""
        first_idle = idle and not self._was_idle
        if first_idle or self._clock() - self._step_began_s >= LONGEST_STEP_S:
            self._was_idle |= idle
            self._end_step()

    def _peers_work(self, meter: _Meter) -> bool:
        """The time that an engine works alone must be judged together with its peers' work."""
        others = (other.engine for other in self._meters.values() if other is not meter)
        return any(e.in_flight and e.group.name == meter.engine.group.name for e in others)

    def _meter(self, engine: Engine) -> _Meter:
        meter = self._meters.get(engine.name)
        if meter is None or meter.engine is not engine:
            meter = self._meters[engine.name] = _Meter(engine, next(self._numbers))
        return meter

    def _end_step(self) -> None:
        self._step_began_s = self._clock()
        self._meters = {n: m for n, m in self._meters.items() if not m.engine.gone.is_set()}
        before_s, self._paused_s = self._paused_s, pause.paused_s()
        for name, meter in self._meters.items():
            if self._paused_s != before_s:  # the engines worked while the clock stood still
                meter.take()
            elif meter.tokens:
                self._paces[meter.engine.group.name].add(name, meter.number, meter.take())
        spared = [name for name, meter in self._meters.items() if self.weight(meter.engine) > 1]
        for judged in filter(None, [pace.judge(spared) for pace in self._paces.values()]):
            for finding in judged.findings:
                if (meter := self._meters.get(finding.part)) is not None:
                    self._act(meter, finding, judged)

    def _act(self, meter: _Meter, finding: Finding, judged: Round) -> None:
        if meter.engine.plan.external_url is None:
            slow_parts.report(self._events, finding)
        elif meter.sparing is None:  # no fault: it may be smaller, or have other clients
            cause = f"{finding.part} gets less work, because {slow_parts.describe(finding)}"
            ev.emit(self._events, ev.Warn, cause=cause)
        if finding.cleared:
            meter.sparing = None
        elif meter.sparing is None:
            meter.sparing = _Sparing(finding.factor)
        else:
            meter.sparing.update(finding.part, judged)


def _pass_s(effort: Effort) -> float:
    return effort.seconds / max(1, effort.work[_PASSES])


def _busy_since_s(engine: Engine, attempt: LaneRequest) -> float:
    """When the oldest open request of the engine was sent."""
    own = (a for a in attempt.lane.attempts if any(e is engine for e in a.destination.engines))
    return next(own, attempt).sent_s
