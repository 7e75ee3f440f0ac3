"""The work done in each slot. A slot is the place of one trainer group or one engine."""

from __future__ import annotations

import bisect
import math
from collections import defaultdict
from dataclasses import dataclass, field, replace

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.bounded import StepSet
from torchtitan_rl_ft.base.events.outage_samples import without_step
from torchtitan_rl_ft.base.events.outages import FROM_RANK, slot_role
from torchtitan_rl_ft.base.events.tracks import Interval, union

AFTER_VOTE = frozenset({"optimizer", "report"})
"""Phases that a trainer group reaches only after it voted to commit."""

AFTER_COMMIT = frozenset({"publish", "memory_snapshot", "checkpoint", "dump"})
"""Phases that work on the step just committed."""

WORK_PHASES = frozenset({"forward_backward", "reduce", "commit"}) | AFTER_VOTE | AFTER_COMMIT
"""In all other phases a trainer group waits or starts up."""


@dataclass
class StepWork:
    """A trainer group's work on one step, from the forward pass until it waits again."""

    start_s: float
    end_s: float
    step: int
    voted: bool = False


@dataclass
class EngineWork:
    """The work of one engine, or of all engines, on one prompt group."""

    start_s: float
    end_s: float
    engine: str | None = None  # None if unknown: charged to every engine that was serving
    kept: bool = False  # its samples are in a committed batch
    in_tool: bool = False  # the engine held an episode while the environment worked on it


@dataclass
class SlotRecord:
    name: str
    role: str
    since_s: float
    weight: float  # ranks
    until_s: float | None = None  # when a trainer group finished
    away: list[Interval] = field(default_factory=list)  # lent, removed, or on standby
    away_s: float | None = None  # the start of the current absence
    took_over: list[tuple[str, float]] = field(default_factory=list)  # from which slot, and when
    phases: list[Interval] = field(default_factory=list)  # for an engine, its states
    attempts: list[StepWork] = field(default_factory=list)
    current: tuple[str, float] | None = None  # the current phase, and its start
    writer: ev.ProcessKey | None = None
    last_s: float = 0.0

    def enter(self, phase: str | None, at_s: float) -> None:
        if self.current is not None and at_s > self.current[1]:
            self.phases.append(Interval(self.current[1], at_s, self.current[0]))
        self.current = None if phase is None else (phase, at_s)

    def stop(self, at_s: float) -> None:
        """The slot's process is gone."""
        self.enter(None, at_s)
        if self.attempts and self.attempts[-1].end_s > at_s:
            self.attempts[-1].end_s = max(self.attempts[-1].start_s, at_s)

    def come_back(self, at_s: float) -> None:
        if self.away_s is not None and at_s > self.away_s:
            self.away.append(Interval(self.away_s, at_s))
        self.away_s = None

    def phases_until(self, end_s: float) -> list[Interval]:
        if self.current is None or end_s <= self.current[1]:
            return self.phases
        return [*self.phases, Interval(self.current[1], end_s, self.current[0])]

    def absences_until(self, end_s: float) -> list[Interval]:
        """When the slot did not belong to the job. That time is not downtime."""
        ongoing = [Interval(t, end_s) for t in (self.away_s, self.until_s) if t is not None]
        return union([*self.away, *ongoing])


class Slots:
    """Records phases, attempts and generations. `slot_time.py` judges them."""

    def __init__(self, start_s: float) -> None:
        self.slots: dict[str, SlotRecord] = {}
        self.accepted: list[EngineWork] = []
        self.lost: list[EngineWork] = []
        self.replays: list[EngineWork] = []  # and calls of the environment that were lost
        self.steps = StepSet()  # committed and not superseded
        self.colocated = False  # trainer groups use the engines' devices
        self._start_s: float | None = start_s  # until the first commit
        self._ranks: dict[str, float] = {}
        self._issued_s: dict[int, float] = {}  # prompt groups in flight
        self._moved: defaultdict[int, list[ev.Move]] = defaultdict(list)  # by prompt group
        self._interrupted: dict[int, list[EngineWork]] = {}  # by prompt group; also in `lost`
        self._unsealed: dict[int, list[EngineWork]] = {}  # by prompt group
        self._sealed: dict[int, list[EngineWork]] = {}  # by step
        self._trained: dict[int, list[EngineWork]] = {}  # by step
        self._trained_by: dict[int, set[str]] = {}  # by step

    def restarted(self, at_s: float) -> Slots:
        """The same slots without their work so far."""
        new = Slots(at_s)
        new._ranks, new.colocated = self._ranks, self.colocated
        for name, slot in self.slots.items():
            current = slot.current if slot.role == "engine" else None
            new.slots[name] = replace(slot, phases=[], attempts=[], current=current)
        return new

    def kept(self, slot: SlotRecord, attempt: StepWork) -> bool:
        """Whether the attempt contributed to the committed history."""
        groups = self._trained_by.get(attempt.step) or {slot.name}
        return attempt.voted and attempt.step in self.steps and slot.name in groups

    def add(self, event: ev.TypedEvent) -> None:
        name = event.name if event.role == "trainer" else event.subject
        role = slot_role(name)
        if role is not None:
            if name not in self.slots:
                since_s = event.mono_s if self._start_s is None else self._start_s
                ranks = self._ranks.get(name, self._ranks.get(role, 1.0))
                self.slots[name] = SlotRecord(name, role, since_s, ranks)
            self._add_to_slot(self.slots[name], event)
        else:
            self._add_to_job(event)

    def _add_to_slot(self, slot: SlotRecord, event: ev.TypedEvent) -> None:
        at_s = event.mono_s
        match event:
            case ev.Scale(phase="added") | ev.Lend(phase="return"):
                slot.come_back(at_s)
            case ev.Scale() | ev.Lend() if slot.away_s is None:
                slot.away_s = at_s
            case ev.Exit() if slot.role == "trainer":
                slot.stop(at_s - event.silent_s)
                slot.until_s = None if event.phase == "fault" else at_s
            case ev.Exit():
                slot.stop(at_s)
            case ev.Spawn() | ev.Restart():
                slot.until_s = None
            case ev.Memory():  # the only sign in logs whose start does not say so
                self.colocated = True
            case ev.Transition():
                slot.enter(event.new, at_s)
                if event.new == "standby" and slot.away_s is None:
                    slot.away_s = slot.since_s
            case ev.Promote() if slot.role == "engine":
                slot.come_back(at_s)
                lost = self.slots.get(event.replaces or "")
                if lost is not None:
                    lost.away_s = at_s  # it becomes the standby
                    slot.took_over.append((lost.name, at_s))
            case ev.Move(tokens=0, refusals=0) if (group := event.group) is not None:
                self._moved[group].append(event)
            case _ if event.role == "trainer" and isinstance(event, FROM_RANK):
                self._add_from_rank(slot, event)

    def _add_from_rank(self, slot: SlotRecord, event: ev.TypedEvent) -> None:
        at_s = event.mono_s
        if slot.current is not None and event.writer != slot.writer:
            slot.stop(slot.last_s)  # no exit was reported
        slot.writer, slot.last_s, slot.until_s = event.writer, at_s, None
        last = slot.attempts[-1] if slot.attempts else None
        if isinstance(event, ev.Refuse) and last is not None:
            last.voted = False
        if not isinstance(event, ev.Phase):
            return
        slot.enter(event.phase, at_s)
        if last is not None and last.end_s == math.inf:
            last.voted |= event.phase in AFTER_VOTE
            if event.phase not in WORK_PHASES:
                last.end_s = at_s
        elif event.phase == "forward_backward":
            slot.attempts.append(StepWork(at_s, math.inf, event.step or 0))
        elif event.phase in AFTER_COMMIT and last is not None:  # assigned while the group waited
            slot.attempts.append(StepWork(at_s, math.inf, last.step, last.voted))

    def _add_to_job(self, event: ev.TypedEvent) -> None:
        match event:
            case ev.Run() if event.ranks:
                self._ranks, self.colocated = dict(event.ranks), event.colocated
            case ev.Issue():
                self._issued_s.update(dict.fromkeys(event.group_ids, event.mono_s))
            case ev.Accept():
                self._accept(event)
            case ev.Drop():
                self._drop(event)
            case ev.Seal():
                groups = event.groups or list(self._unsealed)
                self._sealed[event.step] = [x for g in groups for x in self._unsealed.pop(g, [])]
            case ev.Commit():
                self._start_s = None
                self.steps.add(event.step)
                self._trained_by[event.step] = {share.group for share in event.shares}
                for generation in self._sealed.pop(event.step, []):
                    generation.kept = True
                    self._trained.setdefault(event.step, []).append(generation)
            case ev.Discard(phase=None):
                later = [self._sealed.pop(n) for n in list(self._sealed) if n > event.step]
                self.lost += [work for each in (*later, *self._unsealed.values()) for work in each]
                self._unsealed.clear()
            case ev.Supersede():
                self._supersede(event.to_step)
            case ev.Exit(subject="rollout"):  # the groups in flight are generated again
                for group, issued_s in self._issued_s.items():
                    self.lost.append(EngineWork(issued_s, event.mono_s))
                    self._interrupted.setdefault(group, []).append(self.lost[-1])
                self._issued_s = dict.fromkeys(self._issued_s, event.mono_s)
            case ev.Exit(subject="serving"):
                for slot in self.slots.values():
                    if slot.role == "engine":
                        slot.stop(event.mono_s)

    def _accept(self, event: ev.Accept) -> None:
        at_s, trace = event.mono_s, event.trace
        issued_s = self._issued_s.pop(event.group, at_s)
        moves = self._moved.pop(event.group, [])
        useful = self._unsealed[event.group] = []
        if trace is not None and any([*trace.legs, *trace.calls]):
            asked_s = trace.started_s + trace.at_ms[0] / 1e3
            spans: defaultdict[tuple[str, bool], list[Interval]] = defaultdict(list)
            for leg in (leg for sample in trace.legs for leg in sample):
                start_s = asked_s + max(0.0, leg.sent_ms) / 1e3
                end_s = asked_s + max(leg.sent_ms, leg.end_ms) / 1e3
                spans[leg.engine, bool(leg.tokens)].append(Interval(start_s, end_s))
            for (engine, has_tokens), of_engine in spans.items():  # a group's samples overlap
                merged = (EngineWork(a, b, engine) for a, b, _ in union(of_engine))
                (useful if has_tokens else self.lost).extend(merged)
            for (engine, lost), of_engine in _calls_by_engine(trace).items():
                merged = (EngineWork(a, b, engine, in_tool=True) for a, b, _ in union(of_engine))
                (self.replays if lost else useful).extend(merged)
        else:
            start_s = issued_s if event.took_s is None else at_s - event.took_s
            useful.append(EngineWork(min(start_s, at_s), at_s))
            self.lost += [EngineWork(min(start_s, m.mono_s), m.mono_s, m.subject) for m in moves]
        earlier = self._interrupted.pop(event.group, [])
        if earlier and event.episodes and not event.episodes.get("restarts"):  # turns are kept
            self.lost = [g for g in self.lost if not any(g is kept for kept in earlier)]
            useful += earlier
        self.accepted += useful

    def _drop(self, event: ev.Drop) -> None:
        if event.batch is not None and event.step is not None:
            self.lost += self._sealed.get(event.step, [])
            self._sealed = without_step(self._sealed, event.step)
        for group in event.group_ids:
            self._moved.pop(group, None)
            self._interrupted.pop(group, None)
            issued_s = self._issued_s.pop(group, None)
            if issued_s is not None:
                self.lost.append(EngineWork(issued_s, event.mono_s))
            self.lost += self._unsealed.pop(group, [])

    def _supersede(self, to_step: int) -> None:
        self.steps.discard_after(to_step)
        for step in [s for s in self._trained if s > to_step]:
            self._sealed[step] = self._trained.pop(step)
            for generation in self._sealed[step]:
                generation.kept = False
        for slot in self.slots.values():
            for attempt in slot.attempts:
                attempt.voted &= attempt.step <= to_step

    def forget(self, until_s: float, oldest_outage_s: float) -> None:
        """Drop what ended by `until_s`. A takeover matters for as long as its outage does."""
        self.accepted = [g for g in self.accepted if g.end_s > until_s]
        self.lost = [g for g in self.lost if g.end_s > until_s]
        self.replays = [g for g in self.replays if g.end_s > until_s]
        trained = self._trained.items()
        self._trained = {s: gs for s, gs in trained if any(g.end_s > until_s for g in gs)}
        for slot in self.slots.values():
            slot.phases = [p for p in slot.phases if p.end_s > until_s]
            slot.away = [a for a in slot.away if a.end_s > until_s]
            slot.attempts = [a for a in slot.attempts if a.end_s > until_s]
            slot.took_over = [t for t in slot.took_over if t[1] >= oldest_outage_s]
        attempted = {a.step for slot in self.slots.values() for a in slot.attempts}
        self._trained_by = {s: by for s, by in self._trained_by.items() if s in attempted}


def _calls_by_engine(trace: ev.GroupTrace) -> dict[tuple[str | None, bool], list[Interval]]:
    """By engine, and by whether they were lost. A call belongs to the engine of the reply before
    it, or else of the first reply."""
    found, start_s = defaultdict(list), trace.started_s
    for legs, calls in zip(trace.legs, trace.calls, strict=False):
        for call in calls:
            before = bisect.bisect(legs, call.start_ms, key=lambda leg: leg.sent_ms)
            engine = legs[max(0, before - 1)].engine if legs else None
            span = Interval(start_s + call.start_ms / 1e3, start_s + call.end_ms / 1e3)
            found[engine, call.lost].append(span)
    return found
