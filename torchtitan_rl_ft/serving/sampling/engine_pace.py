"""Measures how fast each engine generates, and decides how much less work a slow one gets.

The router calls `EnginePace`, and liveness/pace.py compares each engine with the others of its
group. A slow engine is *spared*: each of its samples counts as several when the least busy engine
is chosen. But the speed of an engine with little work cannot be compared with its peers'. So after
a *rest* of some rounds it gets a full load again, which shows whether it has recovered.

A *step* here is one period of measurement. It normally matches the generation for a training step.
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
"""Once a period of measurement (a *step*) has lasted this long, it ends as soon as any request
does, so that engines are compared even if no new version arrives."""

SLICE_S = 20.0
"""While several engines are working, a period of measurement is ended after this long. Moving
samples between engines keeps their loads alike over such a time, so their speeds compare well, and
a slow engine is found before the batch is complete."""

MAX_WEIGHT = 1e6

SAMPLE_TOKENS = 256
"""The overhead of starting and ending a sample is taken to cost at most as much as generating this
many tokens."""

_PASSES = 1
"""The index of the count of forward passes in an engine's `Effort.work` (see `_Meter.take`)."""


@dataclass
class _Sparing:
    """How much less work a slow engine gets, and for how long."""

    weight: float
    """How many samples on a healthy engine each of this engine's samples counts as."""
    rest: int = FIRST_REST
    """The length of the current rest (the time with less work), in rounds of comparison. It doubles
    each time that a full load shows the engine still slow."""
    rounds_left: int = FIRST_REST
    """For how many more rounds of comparison the engine gets less work. At 0, it gets a full load,
    to test whether it has recovered."""

    def update(self, name: str, judged: Round) -> None:
        """Apply one round of comparison: count down or end the engine's rest (its time with less
        work), begin a longer rest, or reduce its work further."""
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
        # If the engine still finishes last or has longer passes than every peer, its smaller load
        # has not helped enough. Raise its weight by the factor by which it lags, so that it gets
        # even less work.
        if slow:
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
    """Counts the work of one engine incarnation in the current period of measurement."""

    engine: Engine
    number: int
    """A number that identifies this incarnation to `Pace`."""
    sparing: _Sparing | None = None
    heard_s: float = float("-inf")
    """When the engine last sent tokens."""
    busy_s: float = 0.0
    passes: int = 0
    """The estimated number of forward passes since the engine's start. Each pass gives every
    running sample one token."""
    earlier_passes: int = 0
    """The value of `passes` when the current period of measurement began."""
    tokens: int = 0
    samples: int = 0
    attended: int = 0
    """The attention work of decoding: for each new token, the number of tokens before it."""
    prefilled: int = 0
    prefill_attended: int = 0
    """The attention work of prefill, counted in the same way as `attended`."""

    def take(self) -> Effort:
        """Return the engine's busy time and work in this period, and reset the counters.

        The work is counted in several units, each of which gives one kind of cost the highest
        plausible weight. New samples and prefilled tokens can be 0 in a period, so they are not
        units by themselves, but are added to the decoded tokens. A prefilled token is taken to cost
        no more than a decoded one.
        """
        tokens, starts = self.tokens, SAMPLE_TOKENS * self.samples
        decode = tokens, self.passes - self.earlier_passes, self.attended, tokens + starts
        both = tokens + self.prefilled, self.attended + self.prefill_attended
        effort = Effort(self.busy_s, (*decode, *both))
        self.busy_s = 0.0
        self.earlier_passes = self.passes
        self.tokens = self.samples = self.attended = self.prefilled = self.prefill_attended = 0
        return effort


class EnginePace:
    """Times the engines from the token streams that the router receives, and gives slow engines a
    weight that reduces their share of the work."""

    def __init__(self, events: EventSink, clock: Callable[[], float]) -> None:
        self._events, self._clock = events, clock
        self._paused_s = pause.paused_s()
        self._meters: dict[str, _Meter] = {}
        self._numbers = itertools.count()
        named = slow_parts.still_named(events)
        self._paces: dict[str, Pace] = defaultdict(lambda: Pace(named))
        """One comparison for each engine group, because only the engines of one group should be
        equally fast."""
        self._version = 0
        self._step_began_s = clock()
        self._was_idle = False

    def weight(self, server: Server) -> float:
        """Return how many samples on a healthy engine each sample on `server` counts as. It is 1
        unless the engine is getting less work because it is slow."""
        sparing = self._meter(server.engines[-1]).sparing
        return sparing.weight if sparing and sparing.rounds_left else 1.0

    def listen(self, attempt: LaneRequest, prompt_tokens: int) -> Callable[[Leg, int], None]:
        """Start measuring a request. Call this just before the request is sent.

        Returns:
            A callback for each message with new tokens. It takes the `Leg`, which is this engine's
            work on one sample, and the number of new tokens. Set `attempt.heard_s` to the message's
            time before calling it.
        """
        destination = attempt.destination
        # For each leg (this request's work on one sample), this is the engine's count of forward
        # passes just before the leg's first token.
        first_pass: dict[Leg, int] = {}
        last_heard_in_step: dict[Leg, float] = {}
        version = destination.version or 0
        if version > self._version:
            self._end_step()
            self._version, self._was_idle = version, False
        passes_before = {m.number: m.passes for m in map(self._meter, destination.engines)}

        def heard(leg: Leg, new: int) -> None:
            # For a prefill/decode pair, the work is counted on the decode engine, which comes last.
            meter = self._meter(destination.engines[-1])
            since_s, tokens = meter.heard_s, leg.tokens
            if attempt.sent_s > since_s:
                since_s = max(since_s, _busy_since_s(meter.engine, attempt))
            meter.busy_s += attempt.heard_s - since_s
            meter.heard_s = attempt.heard_s
            context = prompt_tokens + len(leg.draft.output_ids) - new
            # This is the sample's first message. The sample may have waited in the engine's queue,
            # so its first forward pass can be later than the one at which the request was sent.
            if leg not in first_pass:
                first_pass[leg] = max(passes_before.get(meter.number, 0), meter.passes - tokens)
                prefilled = max(0, context - leg.cached_tokens)
                meter.samples += 1
                meter.prefilled += prefilled
                meter.prefill_attended += prefilled * (context - prefilled // 2)
            # A full KV cache may have sent the sample back to the queue, where it missed forward
            # passes. So its first pass is estimated again once per period of measurement.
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
        """End the period of measurement (the step) if this request was the last one running, or if
        the period has lasted too long.

        `idle` says that no engine has work left. That ends a step only once per version. Otherwise
        the step ends in `listen`, with the first request for a new version.
        """
        first_idle = idle and not self._was_idle
        if first_idle or self._clock() - self._step_began_s >= LONGEST_STEP_S:
            self._was_idle |= idle
            self._end_step()

    def _peers_work(self, meter: _Meter) -> bool:
        """Return whether another engine of the same group is generating.

        A period of measurement is ended early only then, because the time in which an engine works
        alone must be judged together with its peers' earlier work.
        """
        others = (other.engine for other in self._meters.values() if other is not meter)
        return any(e.in_flight and e.group.name == meter.engine.group.name for e in others)

    def _meter(self, engine: Engine) -> _Meter:
        """Return the meter of the engine, and start a new one if the engine is a
        new incarnation."""
        meter = self._meters.get(engine.name)
        if meter is None or meter.engine is not engine:
            meter = self._meters[engine.name] = _Meter(engine, next(self._numbers))
        return meter

    def _end_step(self) -> None:
        """End the period of measurement: compare the speeds of each group's engines, and act on
        those that are found slow or recovered."""
        self._step_began_s = self._clock()
        self._meters = {n: m for n, m in self._meters.items() if not m.engine.gone.is_set()}
        before_s, self._paused_s = self._paused_s, pause.paused_s()
        for name, meter in self._meters.items():
            # A storage pause fell into this period. The engines worked while the clock stood still,
            # so the measurement is discarded.
            if self._paused_s != before_s:
                meter.take()
            elif meter.tokens:
                self._paces[meter.engine.group.name].add(name, meter.number, meter.take())
        spared = [name for name, meter in self._meters.items() if self.weight(meter.engine) > 1]
        for judged in filter(None, [pace.judge(spared) for pace in self._paces.values()]):
            for finding in judged.findings:
                if (meter := self._meters.get(finding.part)) is not None:
                    self._act(meter, finding, judged)

    def _act(self, meter: _Meter, finding: Finding, judged: Round) -> None:
        """Report that an engine is slow or has recovered, and begin, adjust or end the reduction of
        its work."""
        if meter.engine.plan.external_url is None:
            slow_parts.report(self._events, finding)
        elif meter.sparing is None:
            # A slow external engine gets one warning instead of a fault, because it may just be a
            # smaller machine or have other clients.
            cause = f"{finding.part} gets less work, because {slow_parts.describe(finding)}"
            ev.emit(self._events, ev.Warn, cause=cause)
        if finding.cleared:
            meter.sparing = None
        elif meter.sparing is None:
            meter.sparing = _Sparing(finding.factor)
        else:
            meter.sparing.update(finding.part, judged)


def _pass_s(effort: Effort) -> float:
    """Return the mean time of one forward pass."""
    return effort.seconds / max(1, effort.work[_PASSES])


def _busy_since_s(engine: Engine, attempt: LaneRequest) -> float:
    """Return when the oldest request that is still open on the engine was sent."""
    own = (a for a in attempt.lane.attempts if any(e is engine for e in a.destination.engines))
    return next(own, attempt).sent_s
