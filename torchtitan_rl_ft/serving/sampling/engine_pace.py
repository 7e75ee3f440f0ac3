"""Reports an engine whose meter (engine_meter.py) shows that it stays far slower than its peers.

The router calls `EnginePace`, and base/liveness/pace.py compares each engine with the others of its
group. How much work an engine gets is decided apart from that, and much sooner (engine_speed.py).
But the speed of an engine with little work cannot be compared with its peers'. So until an engine
has been reported, it begins each version with a full share.

A *step* here is one period of measurement. It normally matches the generation for a training step.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from torchtitan_rl_ft.base.events import slow_parts
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness.pace import Finding, Pace, Slowdown
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.serving.engines.roles import EngineRole
from torchtitan_rl_ft.serving.engines.samples import Leg
from torchtitan_rl_ft.serving.sampling.engine_meter import Meter, Period, Stream
from torchtitan_rl_ft.serving.sampling.engine_speed import EngineSpeeds
from torchtitan_rl_ft.serving.sampling.lanes import LaneRequest

LONGEST_STEP_S = 600.0
"""Once a period of measurement (a *step*) has lasted this long, it ends as soon as any request
does, so that engines are compared even if no new version arrives."""

LONGEST_VERSION_S = 3600.0
"""If no new version arrives for this long, slower engines are tried again as if one had."""

SLICE_S = 20.0
"""While several engines are working, a period of measurement is ended after this long. Moving
samples between engines keeps their loads alike over such a time, so their speeds compare well, and
a slow engine is found before the batch is complete."""


class EnginePace:
    """Has the router's token streams counted, tells `speeds` of them, and judges each period."""

    def __init__(self, events: EventSink, clock: Callable[[], float], speeds: EngineSpeeds) -> None:
        self._events, self._clock, self._speeds = events, clock, speeds
        self._paused_s = pause.paused_s()
        self._meters = speeds.meters
        named = slow_parts.still_named(events)
        self._paces: dict[str, Pace] = defaultdict(lambda: Pace(named))
        """One comparison for each engine group, because only the engines of one group should be
        equally fast."""
        self._version = 0
        self._step_began_s = self._version_began_s = clock()
        self._was_idle = False

    def listen(self, attempt: LaneRequest, prompt_tokens: int) -> Callable[[Leg, int], None]:
        """Start measuring a request. Call this just before the request is sent.

        Returns:
            A callback for each message with new tokens. It takes the `Leg`, which is this engine's
            work on one sample, and the number of new tokens. Set `attempt.heard_s` to the message's
            time before calling it.
        """
        destination = attempt.destination
        version = destination.version or 0
        if version > self._version:
            self._version, self._was_idle = version, False
            self._next_version()
        elif self._clock() - self._version_began_s >= LONGEST_VERSION_S:
            self._next_version()
        stream = Stream(self._meters, attempt, prompt_tokens)
        meter = stream.meter
        self._speeds.request_begins(destination)

        def heard(leg: Leg, new: int) -> None:
            stream.count(leg, new, self._step_began_s)
            self._speeds.heard(meter)
            # An engine that is about to get less work is judged by what it did with a full share.
            if meter.weight <= 1:
                meter.measured = None
            elif not meter.spared and self._peers_work(meter):
                meter.spared, meter.measured = True, self._measured(meter)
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

    def _next_version(self) -> None:
        """End the period of measurement, and give a full share to the engines that need one to be
        judged."""
        self._version_began_s = self._clock()
        self._end_step()
        for meter in self._meters:
            if _is_judged(meter) and not meter.reported:
                self._speeds.forget(meter)
        self._speeds.next_step()
        self._note_spared()

    def _measured(self, meter: Meter) -> Slowdown | None:
        """Compare the engine's latest measurement of speed with its peers'."""
        group = meter.engine.group.name
        peers = [m for m in self._meters if m is not meter and m.engine.group.name == group]
        known = [m.latest.effort() for m in peers if m.latest and _is_judged(m)]
        return Slowdown.of(meter.latest.effort(), known) if meter.latest and known else None

    def _note_spared(self) -> None:
        for meter in self._meters:
            meter.spared, meter.measured = meter.weight > 1, None

    def _peers_work(self, meter: Meter) -> bool:
        """Return whether another engine of the same group is generating.

        A period of measurement is ended early only then, because the time in which an engine works
        alone must be judged together with its peers' earlier work.
        """
        others = (other.engine for other in self._meters if other is not meter)
        return any(e.in_flight and e.group.name == meter.engine.group.name for e in others)

    def _end_step(self) -> None:
        """End the period of measurement: compare the speeds of each group's engines, and report
        those that are found slow or recovered."""
        self._step_began_s = self._clock()
        self._meters.drop_gone()
        meters = {meter.engine.name: meter for meter in self._meters}
        before_s, self._paused_s = self._paused_s, pause.paused_s()
        # During a storage pause the engines worked while the clock stood still.
        was_paused = self._paused_s != before_s
        for name, meter in meters.items():
            period, meter.period = meter.period, Period()
            if period.tokens and _is_judged(meter) and not was_paused:
                pace = self._paces[meter.engine.group.name]
                pace.add(name, meter.number, period.effort(), meter.measured)
        spared = [name for name, meter in meters.items() if meter.spared]
        for judged in filter(None, [p.judge(spared) for p in self._paces.values()]):
            for finding in judged.findings:
                if finding.part in meters:
                    self._report(meters[finding.part], finding)
        self._note_spared()

    def _report(self, meter: Meter, finding: Finding) -> None:
        """Report that an engine is slow or has recovered."""
        if meter.engine.plan.external_url is None:
            slow_parts.report(self._events, finding)
        elif not meter.reported:
            # A slow external engine gets one warning instead of a fault, because it may just be a
            # smaller machine or have other clients.
            cause = f"{finding.part} gets less work, because {slow_parts.describe(finding)}"
            ev.emit(self._events, ev.Warn, cause=cause)
        meter.reported = not finding.cleared


def _is_judged(meter: Meter) -> bool:
    """A joined engine may be any machine, so it is neither reported nor a measure of others."""
    return meter.engine.plan.role is not EngineRole.JOINED
