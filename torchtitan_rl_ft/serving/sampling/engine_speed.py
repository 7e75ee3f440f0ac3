"""Decides how much work each engine gets, from the windows of its meter (engine_meter.py).

The aim is that a token takes equally long on every engine. The load of a slower engine is therefore
multiplied by a *weight*: its time per unit of load, divided by that of its group's fastest engine.
A pass also has a fixed cost, so the weight grows as the engine loses load. It stops growing when
the passes are as short as the fastest engine's, or when the engine is empty.

An engine with little load also has a high time per unit of load, without being slower. So it gets a
weight only if its passes take longer too, which no difference in load can cause at the same time. A
weight lapses after some steps, so that an engine that has recovered gets work again.

Whether a slow engine is reported as a fault is a separate question, which engine_pace.py decides.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.pair import Server
from torchtitan_rl_ft.serving.sampling.engine_meter import Meter, Meters, Window

WINDOW_S = 2.0
"""One measurement covers at least this much of an engine's busy time."""

SLOWER = 1.15
"""An engine counts as equal to the fastest one unless it takes over this many times as long."""

LONGEST_REST = 4
"""A weight lasts for as many steps as the engine is times slower. Each time that it is found slower
again, this doubles, up to this factor. The slower an engine, the more rarely it is thus tried."""


class _Fastest(NamedTuple):
    """A group's fastest engine, and its latest measurement."""

    engine: Engine
    window: Window
    ended_s: float


class EngineSpeeds:
    """Gives each engine a weight.

    Args:
        interval_tokens: The number of tokens that an engine streams in one message.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        interval_tokens: int,
        load: Callable[[Server], float],
        unread_tokens: Callable[[Server], int],
    ) -> None:
        self._clock, self._interval_tokens = clock, interval_tokens
        self._unread_tokens = unread_tokens
        self.meters = Meters(clock, load)
        self._fastest: dict[str, _Fastest] = {}
        self._paused_s = pause.paused_s()

    def weight(self, server: Server) -> float:
        """Return the factor on the load of `server`, which is 1 unless it is slower than another.

        Silence is a measurement too: since its last message, the engine has made fewer passes than
        one message holds. A very slow engine thus loses its samples before it sends the next one.
        """
        meter = self.meters.of(server.engines[-1])
        fastest = self._fastest_window(meter.engine)
        if fastest is None:
            return 1.0
        if not server.in_flight:
            return 1.0 if meter.may_have_stalled else meter.weight
        if self._clock() - meter.mark.at_s < WINDOW_S or meter.was_interrupted(meter.mark):
            return meter.weight
        all_read = self.meters.mark(server, meter.prefilled + self._unread_tokens(server))
        at_most = Window().plus(meter.mark, all_read, self._interval_tokens)
        return max(meter.weight, _weight(at_most, fastest, meter.weight))

    def is_untried(self, server: Server) -> bool:
        """Return whether the engine has no weight, but no token shows yet that it needs none."""
        return not self.meters.of(server.engines[-1]).answered and self.weight(server) == 1

    def request_begins(self, server: Server) -> None:
        """Call this just before a request is sent to `server`."""
        meter = self.meters.of(server.engines[-1])
        if not server.in_flight and meter.may_have_stalled:
            self.forget(meter)

    def heard(self, meter: Meter) -> None:
        """Call this after `meter` has counted a message."""
        meter.answered |= meter.weight == 1
        if meter.window_busy_s >= WINDOW_S and meter.window.seconds and meter.window.load:
            self._compare(meter)

    def next_step(self) -> None:
        """Let the weights lapse that have lasted long enough."""
        for meter in self.meters:
            meter.steps += 1
            if meter.weight > 1 and meter.steps > round(meter.rest * meter.slowdown):
                meter.rest = min(2 * meter.rest, LONGEST_REST)
                self.forget(meter)

    def forget(self, meter: Meter) -> None:
        """Give the engine a full share of the work, until it is measured again."""
        if meter.weight > 1:
            meter.weight = 1.0
            meter.begin_window(self._clock())

    def _compare(self, meter: Meter) -> None:
        """End the engine's measurement, and compare it with that of the fastest engine."""
        engine, window, began_s = meter.engine, meter.window, meter.window_began_s
        meter.begin_window(self._clock())
        before_s, self._paused_s = self._paused_s, pause.paused_s()
        if self._paused_s != before_s:  # the engines worked while the clock stood still
            for other in self.meters:
                other.begin_window(self._clock())
            return
        meter.latest = window
        group, fastest = engine.group.name, self._fastest_window(engine)
        if fastest is None or self._fastest[group].engine is engine or _slower(fastest, window):
            fastest = window
            self._fastest[group] = _Fastest(engine, window, self._clock())
        weight = _weight(window, fastest, meter.weight)
        per_pass, per_load = window.over(fastest)
        is_concurrent = self._fastest[group].ended_s >= began_s
        if meter.weight > 1 and is_concurrent and per_load > SLOWER * per_pass > SLOWER:
            # Its passes are longer although it has less load, so their fixed cost is to blame. It
            # must shed more than in proportion, or it would take many windows to catch up.
            weight *= per_pass**2
        if weight == 1:
            meter.slow_windows = 0
        else:
            meter.slow_windows += 1
            meter.answered = False
            if meter.weight == 1:
                meter.steps, meter.slowdown = 0, 1.0
            meter.slowdown = max(meter.slowdown, min(per_pass, per_load))
        meter.weight = weight

    def _fastest_window(self, engine: Engine) -> Window | None:
        fastest = self._fastest.get(engine.group.name)
        return None if fastest is None or fastest.engine.gone.is_set() else fastest.window


def _slower(own: Window, other: Window) -> bool:
    return min(own.over(other)) > SLOWER


def _weight(own: Window, fastest: Window, before: float) -> float:
    """Return the weight of an engine that had the weight `before`, after the measurement `own`."""
    _, per_load = own.over(fastest)
    is_slower = per_load > SLOWER if before > 1 else _slower(own, fastest)
    return per_load if is_slower else 1.0
