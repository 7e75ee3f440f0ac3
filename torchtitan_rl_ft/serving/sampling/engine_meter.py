"""Times each engine's work, from the tokens that the router receives.

An engine's one meter is read in two ways. A short *window* of its passes decides how much work it
gets (engine_speed.py). Its `Effort` in a longer *period* decides whether it is reported as slow
(engine_pace.py).
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from torchtitan_rl_ft.base.liveness.pace import Effort, Slowdown
from torchtitan_rl_ft.config.planning.sample_costs import prefill_cost
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.pair import Server
from torchtitan_rl_ft.serving.engines.samples import Leg
from torchtitan_rl_ft.serving.sampling.lanes import LaneRequest

SAMPLE_TOKENS = 256
"""The overhead of starting and ending a sample is taken to cost at most as much as generating this
many tokens."""


class Mark(NamedTuple):
    """The state of an engine at the time from which its work is counted."""

    at_s: float
    load: float
    prefilled: int


class Window(NamedTuple):
    """A measurement: a sum over messages. Each covers the time since the previous message of its
    sample, in which the engine made one pass for each new token."""

    seconds: float = 0.0
    passes: int = 0
    load: float = 0.0

    def plus(self, before: Mark, now: Mark, passes: int) -> Window:
        load = passes * max(before.load, now.load) + prefill_cost(now.prefilled - before.prefilled)
        seconds = now.at_s - before.at_s
        return Window(self.seconds + seconds, self.passes + passes, self.load + load)

    def over(self, other: Window) -> tuple[float, float]:
        """Return how many times as long as `other` it takes per pass, and per unit of load."""
        times = self.seconds / other.seconds
        return times * other.passes / self.passes, times * other.load / self.load

    def effort(self) -> Effort:
        return Effort(self.seconds, (self.passes, self.load))


@dataclass(slots=True)
class Period:
    """An engine's busy time and work in one period."""

    busy_s: float = 0.0
    passes: int = 0
    tokens: int = 0
    samples: int = 0
    attended: int = 0
    """The attention work of decoding: for each new token, the number of tokens before it."""
    prefilled: int = 0
    prefill_attended: int = 0
    """The attention work of prefill, counted in the same way as `attended`."""

    def effort(self) -> Effort:
        """Count the work in several units, each of which gives one kind of cost the highest
        plausible weight.

        New samples and prefilled tokens can be 0 in a period, so they are not units by themselves,
        but are added to the decoded tokens. A prefilled token is taken to cost no more than a
        decoded one.
        """
        tokens, starts = self.tokens, SAMPLE_TOKENS * self.samples
        decode = tokens, self.passes, self.attended, tokens + starts
        both = tokens + self.prefilled, self.attended + self.prefill_attended
        return Effort(self.busy_s, (*decode, *both))


@dataclass(eq=False, slots=True)
class Meter:
    """The measurements of one engine incarnation, and what has been concluded from them."""

    engine: Engine
    number: int
    """Identifies the incarnation."""
    heard_s: float = float("-inf")
    """When it last sent tokens."""
    mark: Mark = Mark(0.0, 0.0, 0)
    """When it last sent decoded tokens, or got a request while it was idle."""
    passes: int = 0
    """The estimated number of forward passes since its start. Each pass gives every running sample
    one token."""
    prefilled: int = 0
    """The tokens that it has prefilled since its start."""
    period: Period = field(default_factory=Period)
    window: Window = Window()
    window_began_s: float = 0.0
    window_busy_s: float = 0.0
    latest: Window | None = None
    """The last complete window."""

    # Its share of the work (engine_speed.py)
    weight: float = 1.0
    answered: bool = False
    """Whether it has sent a token since its start, and since it was last measured slower."""
    slow_windows: int = 0
    """The number of measurements in a row that have given it a weight."""
    rest: int = 1
    slowdown: float = 1.0
    """How many times slower it has at least been, since it got its weight."""
    steps: int = 0
    """For how many steps it has had its weight."""

    # The verdict on it (engine_pace.py)
    reported: bool = False
    """Whether it has been reported as slow, and not as recovered since."""
    spared: bool = False
    """Whether it has been getting less work than its peers in the current period."""
    measured: Slowdown | None = None
    """Its slowdown under a full share, if it has lost that share in the current period."""

    @property
    def may_have_stalled(self) -> bool:
        """Whether its weight rests on a single measurement."""
        return self.slow_windows == 1

    def begin_window(self, now_s: float) -> None:
        self.window, self.window_began_s, self.window_busy_s = Window(), now_s, 0.0

    def was_interrupted(self, since: Mark) -> bool:
        """Return whether the engine has stopped serving meanwhile, as it does for an install."""
        return self.engine.history.watched_mono_s > since.at_s


class Meters:
    """The meter of each engine's newest incarnation."""

    def __init__(self, clock: Callable[[], float], load: Callable[[Server], float]) -> None:
        self._clock, self._load = clock, load
        self._meters: dict[str, Meter] = {}
        self._numbers = itertools.count()

    def __iter__(self) -> Iterator[Meter]:
        return iter(self._meters.values())

    def of(self, engine: Engine) -> Meter:
        meter = self._meters.get(engine.name)
        if meter is None or meter.engine is not engine:
            meter = self._meters[engine.name] = Meter(engine, next(self._numbers))
        return meter

    def drop_gone(self) -> None:
        self._meters = {m.engine.name: m for m in self if not m.engine.gone.is_set()}

    def mark(self, server: Server, prefilled: int) -> Mark:
        return Mark(self._clock(), self._load(server), prefilled)


@dataclass(slots=True)
class _Heard:
    """What is known of a leg (one request's work on one sample) at its last message."""

    mark: Mark
    first_pass: int
    """The engine's count of forward passes just before the leg's first token."""
    period_began_s: float | None = None


class Stream:
    """Counts the tokens of one request on its engine's meter. Create it just before the request is
    sent."""

    def __init__(self, meters: Meters, attempt: LaneRequest, prompt_tokens: int) -> None:
        self._meters, self._attempt, self._prompt_tokens = meters, attempt, prompt_tokens
        server = attempt.destination
        # For a prefill/decode pair, the work is counted on the decode engine, which comes last.
        *_, self.meter = map(meters.of, server.engines)
        self._sent = meters.mark(server, self.meter.prefilled)
        self._passes_before = self.meter.passes
        self._legs: dict[Leg, _Heard] = {}
        if not server.in_flight:
            self.meter.mark = self._sent

    def count(self, leg: Leg, new: int, period_began_s: float) -> None:
        """Count a message with `new` tokens of `leg`, which came at the attempt's `heard_s`."""
        meter, period = self.meter, self.meter.period
        self._count_busy_time()
        context = self._prompt_tokens + len(leg.draft.output_ids) - new
        period.tokens += new
        period.attended += new * (context + new // 2)
        heard = self._legs.get(leg)
        if heard is None:
            prefilled = max(0, context - leg.cached_tokens)
            meter.prefilled += prefilled
            period.samples += 1
            period.prefilled += prefilled
            period.prefill_attended += prefilled * (context - prefilled // 2)
        now = self._meters.mark(self._attempt.destination, meter.prefilled)
        if heard is None:
            heard = self._legs[leg] = _Heard(
                self._sent._replace(load=now.load), self._passes_before
            )
        # A sample misses forward passes while it waits in the engine's queue, where a full KV cache
        # can also send it back. So its first pass is estimated again once per period.
        if heard.period_began_s != period_began_s:
            heard.period_began_s = period_began_s
            heard.first_pass = max(heard.first_pass, meter.passes - leg.tokens)
        new_passes = max(0, heard.first_pass + leg.tokens - meter.passes)
        meter.passes += new_passes
        period.passes += new_passes
        before, heard.mark = heard.mark, now
        if leg.tokens == 1 and not leg.ended:  # this shows only how long the queue was
            return
        if before.at_s >= meter.window_began_s and not meter.was_interrupted(before):
            meter.window = meter.window.plus(before, now, new)
            meter.window_busy_s += now.at_s - meter.mark.at_s
        meter.mark = now

    def _count_busy_time(self) -> None:
        """The engine has worked since its last message, or since its oldest open request came."""
        meter, attempt = self.meter, self._attempt
        since_s = meter.heard_s
        if attempt.sent_s > since_s:
            attempts = attempt.lane.attempts
            own = (a for a in attempts if any(e is meter.engine for e in a.destination.engines))
            since_s = max(since_s, next(own, attempt).sent_s)
        meter.period.busy_s += attempt.heard_s - since_s
        meter.heard_s = attempt.heard_s
