"""The Perfetto trace of a run (`torchtitan report --trace`).

Each incarnation of a process has a track with its phases or engine states. Steps, batches and
prompt groups are linked by arrows, each sample has an asynchronous track (`sample_trace.py`), and
each outage of the run model is a slice. Events are written as they are read, in file order.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.bounded import StepSet
from torchtitan_rl_ft.base.events.log import Kind, first_line
from torchtitan_rl_ft.base.events.metric_rows import Row
from torchtitan_rl_ft.base.events.nodes import on_nodes
from torchtitan_rl_ft.base.events.order import in_order
from torchtitan_rl_ft.base.events.outages import Outages
from torchtitan_rl_ft.base.events.processes import JOINED, role_of
from torchtitan_rl_ft.config.errors import counted
from torchtitan_rl_ft.reports.sample_trace import SampleTrace
from torchtitan_rl_ft.reports.timeline import Timeline
from torchtitan_rl_ft.reports.trace_format import (
    NO_ARGS,
    Args,
    TraceFile,
    TraceProcess,
    Track,
    writing,
)

NOT_DRAWN = (Kind.ISSUE, Kind.BEGIN, Kind.CONFIRM, Kind.FETCH)
"""Every other kind without a drawing of its own is an instant on the track of its subject."""

COUNTERS = {
    "reward": ("reward/mean",),
    "policy age": ("policy_age/mean", "policy_age/max"),
    "ETTR": ("ettr/strict", "ettr/paper"),
}
"""Counter tracks, with their keys of `metrics.jsonl`."""


@dataclass
class _Incarnation:
    track: Track
    key: ev.ProcessKey
    phase: str | None = None  # of the innermost open slice
    ended: bool = False

    def enter(self, at_us: int, phase: str, args: Args = NO_ARGS) -> None:
        if self.phase is not None:
            self.track.end(at_us)
        self.track.begin(at_us, phase, args)
        self.phase = phase

    def end(self, at_us: int, args: Args = NO_ARGS) -> None:
        while self.track.depth:
            self.track.end(at_us, args if self.track.depth == 1 else NO_ARGS)
        self.phase, self.ended = None, True


@dataclass
class _Role:
    process: TraceProcess
    incarnations: list[_Incarnation] = field(default_factory=list)
    installs: Track | None = None
    device: Track | None = None


@dataclass
class TraceReport:
    """What was written. `lives` counts the run segments."""

    events: int = 0
    samples: int = 0
    steps: int = 0
    superseded: int = 0
    faults: int = 0
    lives: int = 0
    clocks: int = 1
    wall_jumps: int = 0

    def line(self) -> str:
        parts = [
            counted(self.steps, "step"),
            counted(self.samples, "sample"),
            counted(self.events, "event"),
        ]
        if self.faults:
            parts.append(counted(self.faults, "outage"))
        if self.superseded:
            parts.append(f"{counted(self.superseded, 'step')} superseded")
        if self.clocks > 1:
            parts.append(f"{counted(self.clocks - 1, 'restart')} of the host's clock")
        return ", ".join(parts)


class _RunTrace:
    def __init__(self, file: TraceFile, metrics: Iterable[Row]) -> None:
        self._file, self._timeline, self.report = file, Timeline(), TraceReport()
        self._job = file.process("job")
        self._steps, self._marks = self._job.track("steps"), self._job.track("segments, warnings")
        self._faults, self._fault_tracks = file.process("faults"), dict[str, Track]()
        self._samples = SampleTrace(file, self._timeline)
        self._roles: dict[str, _Role] = {}
        keys = [key for group in COUNTERS.values() for key in group]
        self._rows = {(r["step"], r.get("batch")): {k: r.get(k) for k in keys} for r in metrics}
        self._now_us = self._step_began_us = self._accepted = self._sealed = 0
        self._trained = StepSet()
        self._serving: set[str] = set()

    def write(self, events: Iterable[ev.TypedEvent]) -> None:
        remaining = iter(events)
        upcoming = next(remaining, None)

        def draw_until_reboot() -> Iterator[ev.TypedEvent]:
            nonlocal upcoming
            while upcoming is not None:
                self._draw(upcoming)
                yield _without_timing(upcoming)
                upcoming = next(remaining, None)
                if upcoming is not None and self._timeline.rebooted(upcoming):
                    return

        while upcoming is not None:  # outages are placed by the clock that measured them
            outages = Outages()
            for event in in_order(draw_until_reboot()):
                outages.add(event)
            self._draw_outages(outages)
        for role in self._roles.values():
            for each in role.incarnations:
                each.track.end_all(self._now_us, {"unfinished": True})
        self._samples.close(self._now_us)
        self._marks.end_all(self._now_us)
        self.report.samples, self.report.clocks = self._samples.samples, self._timeline.clocks
        self.report.wall_jumps = self._timeline.wall_jumps

    def _draw_outages(self, outages: Outages) -> None:
        us = self._timeline.us
        for outage in outages.all():
            if outage.name not in self._fault_tracks:
                self._fault_tracks[outage.name] = self._faults.track(outage.name)
            track = self._fault_tracks[outage.name]
            args = outage.to_json() | {"over": outage.done_s is not None}
            track.begin(us(outage.began_s), first_line(outage.cause)[:100] or "fault", args)
            for since_s, until_s, phase in outage.intervals:
                track.begin(us(since_s), phase)
                track.end(us(until_s))
            track.end(us(outage.until_s))
            self.report.faults += 1

    def _draw(self, event: ev.TypedEvent) -> None:
        note, at_us = self._timeline.add(event), self._timeline.us(event.mono_s)
        if note is not None:
            self._marks.instant(at_us, note, scope="g")
        data = event.raw.data
        match event:
            case ev.Phase():
                args = {"attempt": event.raw.attempt}
                writer = self._incarnation(event.name, event.writer, at_us, args)
                if writer.ended:
                    writer.track.begin(at_us, "after its exit was reported")
                    writer.ended = False
                writer.enter(at_us, event.phase, _known({"step": event.step}))
            case ev.Run():
                self._run(event, at_us)
            case ev.Spawn():
                spawned = self._incarnation(event.subject, _subject_key(event), at_us, data)
                if spawned.phase is None and event.phase is None and not spawned.ended:
                    spawned.enter(at_us, "starting")
            case ev.Ready():
                for last in self._role(event.subject).incarnations[-1:]:
                    if last.phase == "starting":
                        last.enter(at_us, "up", data)
            case ev.Exit():
                self._exit(event, at_us)
            case ev.Transition():
                self._transition(event, at_us)
            case ev.Install():
                role = self._role(event.subject)
                role.installs = role.installs or role.process.track(f"{event.subject}, installs")
                began_us = at_us - round(event.paused_ms * 1e3)
                role.installs.slice(began_us, at_us, f"version {event.version}", data)
                if event.version is not None:
                    self._job.counter(at_us, "policy version", {"installed": event.version})
            case ev.Memory(seconds=float(seconds)):
                role = self._role(event.name)
                role.device = role.device or role.process.track(f"{event.name}, device")
                began_us = self._timeline.us(event.mono_s - seconds)
                role.device.slice(began_us, at_us, f"{event.phase}_device", data)
            case ev.Accept():
                self._samples.accept(event)
                self._accepted += 1
            case ev.Seal():
                self._samples.seal(event)
                self._count_buffer(at_us, -len(event.groups), 1)
            case ev.Commit():
                self._commit(event, at_us)
                self._count_buffer(at_us, 0, -1)
            case ev.Supersede():
                self.report.superseded += max(0, event.from_step - event.to_step)
                self._sealed += max(0, event.from_step - event.to_step)
                text = f"superseded: steps after {event.to_step} are trained again"
                self._steps.instant(at_us, text, {"cause": event.cause, **data}, scope="g")
            case _ if event.kind not in NOT_DRAWN:
                if isinstance(event, ev.Discard):
                    self._count_buffer(at_us, -self._accepted, -(event.batches or 0))
                if isinstance(event, ev.Drop):
                    self._samples.drop(event)
                text = " ".join(filter(None, (event.phase, first_line(event.cause))))
                args = _known({"step": event.step, "version": event.version, **data})
                self._mark(
                    event, at_us, f"{event.kind}: {text}"[:120] if text else event.kind, args
                )
        self._now_us = max(self._now_us, at_us)
        self.report.events += 1

    # Processes ----------------------------------------------------------------------------

    def _role(self, name: str) -> _Role:
        if name not in self._roles:
            self._roles[name] = _Role(self._file.process(name))
        return self._roles[name]

    def _incarnation(self, name: str, key: ev.ProcessKey, at_us: int, args: Args) -> _Incarnation:
        """The incarnation with this pid, or without a pid the last. A new one ends the last."""
        role, (node, pid) = self._role(name), key
        for each in reversed(role.incarnations):
            if pid is None or key == each.key:
                return each
        for last in role.incarnations[-1:]:
            last.end(at_us)
        label = f"incarnation {len(role.incarnations) + 1}"
        track = role.process.track(f"{name}, {label}, process {pid}{on_nodes([node])}")
        track.begin(at_us, label, args)
        role.incarnations.append(_Incarnation(track, (node, pid or 0)))
        return role.incarnations[-1]

    def _exit(self, event: ev.Exit, at_us: int) -> None:
        args = {"end": event.cause, **event.raw.data}
        for each in self._role(event.subject).incarnations:
            if each.key == _subject_key(event):
                each.end(at_us, args)
        self._serving.discard(event.subject)
        if event.subject == "serving":  # their links end with it
            self._serving = {name for name in self._serving if role_of(name) != JOINED}
        if event.phase == "fault":
            self._mark(event, at_us, f"ended: {first_line(event.cause)}", args)

    def _transition(self, event: ev.Transition, at_us: int) -> None:
        engine = self._incarnation(event.subject, (None, None), at_us, {})
        if engine.ended:
            return
        engine.enter(at_us, event.new, _known({"cause": event.cause, "version": event.version}))
        if (event.new == "serving") != (event.subject in self._serving):
            self._serving ^= {event.subject}
            self._job.counter(at_us, "engines serving", {"engines": len(self._serving)})

    def _mark(self, event: ev.TypedEvent, at_us: int, text: str, args: Args) -> None:
        role = self._roles.get(event.subject)
        track = role.incarnations[-1].track if role and role.incarnations else self._marks
        track.instant(at_us, text, args)

    # The job ------------------------------------------------------------------------------

    def _run(self, event: ev.Run, at_us: int) -> None:
        if not event.starts_segment:
            self._marks.end_all(at_us, {"outcome": event.cause, **event.raw.data})
            return
        outcome = {"outcome": "the supervisor was killed"} if self._marks.depth else {}
        self._marks.end_all(self._now_us, outcome)
        for name, role in self._roles.items():
            if not (event.phase == "reattach" and name.startswith(("engine", "serving"))):
                for each in role.incarnations:
                    each.end(self._now_us, outcome)
        self.report.lives += 1
        self._marks.begin(at_us, f"run segment {self.report.lives}: {event.phase}", event.raw.data)
        self._step_began_us = at_us

    def _count_buffer(self, at_us: int, accepted: int, sealed: int) -> None:
        self._accepted, self._sealed = (
            max(0, self._accepted + accepted),
            max(0, self._sealed + sealed),
        )
        values = {"accepted groups": self._accepted, "sealed batches": self._sealed}
        self._job.counter(at_us, "buffer", values)

    def _commit(self, event: ev.Commit, at_us: int) -> None:
        name = f"step {event.step}" + (" again" if event.step in self._trained else "")
        self._trained.add(event.step)
        self.report.steps += 1
        args = {k: v for k, v in event.raw.data.items() if k != "token"}
        began_us = min(self._step_began_us, at_us)
        began_us, self._step_began_us = self._steps.slice(began_us, at_us, name, args)
        self._samples.commit(event, began_us, self._steps)
        row = self._rows.get((event.step, event.batch), {})
        for counter, keys in COUNTERS.items():
            values = _known({key: row.get(key) for key in keys})
            if values:
                self._job.counter(at_us, counter, values)


def _subject_key(event: ev.Spawn | ev.Exit) -> ev.ProcessKey:
    return next(iter(event.nodes), None), event.pid


def _without_timing(event: ev.TypedEvent) -> ev.TypedEvent:
    """Outages do not need the timing of samples, which is most of what `in_order` would hold."""
    return replace(event, trace=None, raw=None) if isinstance(event, ev.Accept) else event


def _known(args: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in args.items() if value is not None}


def write_trace(
    path: Path, events: Iterable[ev.TypedEvent], metrics: Iterable[Row], about: Args
) -> TraceReport:
    """Write the trace to `path`, compressed if its name ends in .gz. Raises OSError."""
    other_data = dict(about)
    with writing(path, other_data) as file:
        trace = _RunTrace(file, metrics)
        trace.write(events)
        report = trace.report
        other_data |= {
            "lives": report.lives,
            "clocks": report.clocks,
            "wall_clock_was_set": report.wall_jumps,
            "superseded_steps": report.superseded,
        }
    return report
