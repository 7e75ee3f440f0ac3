"""Open, advance and close the outages of a run."""

from __future__ import annotations

import signal
from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, replace

from torchtitan_rl_ft.base import exit_codes
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import first_line
from torchtitan_rl_ft.base.events.outage import Outage
from torchtitan_rl_ft.base.events.outage_samples import SampleCosts
from torchtitan_rl_ft.base.events.processes import role_of
from torchtitan_rl_ft.base.run_format import from_upgrade

SERVING_HELPERS: tuple[str, ...] = from_upgrade("events:SERVING_HELPERS")
"""Processes in stored logs that serving cannot work without. They are back once they answer."""

SERVICES = ("rollout", "serving", *SERVING_HELPERS, "lighthouse", "supervisor")

HARD_FAULTS = frozenset({"kill", "stop", "slow", "blackhole", "fill"})
"""Injected faults that last until they are lifted or the process is replaced."""

LEDGER_ANSWERS = frozenset({"rollout", "waiting_for_trainers", "waiting_for_policy", "replay"})
"""Phases in which the rollout role is at work."""

COMPUTES = frozenset({"forward_backward", "reduce", "commit"})
"""Phases in which losing a trainer loses the work of its step."""

FROM_RANK = (ev.Phase, ev.Quorum, ev.Heal, ev.Refuse, ev.MemorySnapshot)
"""Events that a group's first rank writes. Others may come from its launcher, with another pid."""

_SIGNAL_NAMES = {int(s): s.name for s in signal.Signals}


def slot_role(name: str) -> str | None:
    """The role of a trainer group or an engine. None for other processes, and for single ranks."""
    role = role_of(name)
    return role if role in ("trainer", "engine") and role != name and "." not in name else None


def _stops_work(name: str) -> bool:
    """Standby trainers, weight servers and the inspector have no outages."""
    return name in SERVICES or slot_role(name) is not None


@dataclass
class _Subject:
    """The recovery state of one process."""

    writer: ev.ProcessKey | None = None  # of the events that it writes itself
    last_s: float = 0.0  # the last of those events
    version: int | None = None
    computing_step: int | None = None
    respawned: bool = False  # since its outage began
    lifted_s: float | None = None  # when an injected fault was lifted
    retired_s: float | None = None
    relieved: Outage | None = None  # a standby engine took over before the exit was reported
    nodes: tuple[str, ...] = ()
    drained: ev.Exit | None = None  # it has left its node, and may be started elsewhere


class Outages:
    """The part of the run model that tracks outages. It lists at most `limit` closed ones."""

    def __init__(self, limit: int | None = None) -> None:
        self._limit = limit
        self._earlier: deque[Outage] = deque(maxlen=limit)
        self._current: list[Outage] = []
        self._evicted: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.open: dict[str, Outage] = {}  # by process, oldest first
        self._subjects: defaultdict[str, _Subject] = defaultdict(_Subject)
        self._replaces: dict[str, str] = {}  # promoted engine -> lost engine, until it serves
        self._costs = SampleCosts()
        self._version: int | None = None  # the newest policy
        self._last_s: float | None = None
        self._ended_cleanly = True
        self._trained = False  # in this run segment

    def current(self) -> list[Outage]:
        """Copies of this run segment's outages. Open ones extend to the last event."""
        return self._copies(self._current)

    def all(self) -> list[Outage]:
        """Like `current`, for all run segments and with killed supervisors."""
        return self._copies([*self._earlier, *self._current])

    def totals(self) -> dict[str, Counter[str]]:
        """By role, for this run segment: "open" and "closed" outages, and the seconds that the
        closed ones spent in each of PHASES."""
        totals = defaultdict(Counter, {role: c.copy() for role, c in self._evicted.items()})
        for outage in self._current:
            totals[outage.role].update(_tally(outage))
        return totals

    def _copies(self, outages: Iterable[Outage]) -> list[Outage]:
        self._extend_open()
        return [replace(o) for o in sorted(outages, key=lambda o: o.began_s)]

    def _extend_open(self) -> None:
        for outage in self.open.values():
            outage.until_s = max(outage.began_s, self._last_s or 0.0)

    def add(self, event: ev.TypedEvent) -> None:
        if isinstance(event, ev.Run):
            self._run(event)
        elif isinstance(event, ev.Commit):
            self._trained = True
        elif isinstance(event, ev.Publish | ev.Install) and event.version is not None:
            self._version = event.version
        if event.node is None or event.mono_s > (self._last_s or 0.0):  # a node's may come late
            self._last_s = event.mono_s
        self._costs.add(event, self.open)
        if isinstance(event, ev.Fault) and event.has_symptom:
            for name in filter(_stops_work, event.convicted):
                cause = first_line(event.cause)
                _mark_detected(self._begin(name, cause, event.mono_s), cause, event.mono_s)
        elif _stops_work(event.subject):
            self._about(event.subject, self._subjects[event.subject], event)
        from_rank = slot_role(event.name) == "trainer" and isinstance(event, FROM_RANK)
        if from_rank or event.name == "rollout":
            self._written_by(event.name, self._subjects[event.name], event)

    def _run(self, event: ev.Run) -> None:
        killed = self._last_s is not None and not self._ended_cleanly
        self._ended_cleanly = not event.starts_segment
        if event.bad_input and not self._trained:
            self.open = {name: o for name, o in self.open.items() if o not in self._current}
            self._current.clear()
        if not event.starts_segment:
            return
        self._trained = False
        self._extend_open()
        injected = self.open.get("supervisor")
        self.open = {"supervisor": injected} if killed and injected else {}
        self._subjects.clear()
        self._replaces.clear()
        if killed:
            began_s = min(self._last_s or 0.0, event.mono_s)
            outage = self._begin("supervisor", "the supervisor was killed", began_s)
            outage.detected_s = outage.retired_s = outage.replaced_s = event.mono_s
        self._earlier.extend(self._current)
        self._current.clear()
        self._evicted.clear()

    # Opening and closing ----------------------------------------------------------------

    def _begin(self, name: str, cause: str, began_s: float) -> Outage:
        """Open an outage, or return the open one if the process has not been replaced since."""
        subject = self._subjects[name]
        last = self.open.get(name)
        if last is not None:
            if not subject.respawned:
                return last
            last.overtaken, last.until_s = True, max(last.began_s, began_s)
            del self.open[name]
        outage = self.open[name] = Outage(role_of(name), name, cause, began_s, until_s=began_s)
        outage.version_before = self._version if subject.version is None else subject.version
        subject.respawned, subject.lifted_s, outage.nodes = False, None, subject.nodes
        self._costs.begin(outage, subject.computing_step)
        self._current.append(outage)
        if self._limit is not None and len(self._current) > self._limit + len(self.open):
            oldest = self._current.pop([o.closed for o in self._current].index(True))
            self._evicted[oldest.role].update(_tally(oldest))
        return outage

    def _detect(self, event: ev.TypedEvent, at_s: float, began_s: float | None = None) -> Outage:
        """Open the subject's outage if necessary, and mark it as detected."""
        cause = first_line(event.cause)
        outage = self._begin(event.subject, cause, at_s if began_s is None else began_s)
        _mark_detected(outage, cause, at_s)
        return outage

    def _close(self, name: str, at_s: float) -> None:
        outage = self.open.pop(name, None)
        if outage is None:
            return
        subject = self._subjects[name]
        outage.done_s = outage.until_s = max(outage.began_s, at_s)
        if outage.connected_s is None:
            outage.connected_s = outage.done_s
        if outage.detected_s is None:  # it ended before anyone noticed
            outage.detected_s = outage.done_s if subject.lifted_s is None else subject.lifted_s
        if outage.replaced_s is None:
            outage.replaced_s = outage.connected_s if subject.respawned else outage.detected_s
        outage.version_after = self._version if subject.version is None else subject.version

    # Events about a process -------------------------------------------------------------

    def _about(self, name: str, subject: _Subject, event: ev.TypedEvent) -> None:
        if subject.drained is not None and isinstance(event, ev.Restart | ev.Park | ev.Spawn):
            self._move(subject, subject.drained)
        subject.nodes = event.nodes or subject.nodes
        at_s, role, outage = event.mono_s, role_of(name), self.open.get(name)
        match event:
            case ev.Chaos() if event.fault and event.fault not in {*HARD_FAULTS, "fail"}:
                pass  # it stops no work until a guard finds it
            case ev.Chaos(phase="lift"):
                subject.lifted_s = at_s
                if role not in ("trainer", "engine", "rollout"):  # those show when they work again
                    self._close(name, at_s)
            case ev.Chaos():
                outage = self._begin(name, f"injected: {event.cause}", at_s)
                if outage.began_s == at_s:
                    outage.injected = event.fault
            case ev.Fault() if name not in SERVICES:  # a service is down only once it exits
                self._detect(event, at_s, at_s - max(0.0, event.limit_s))
            case ev.Exit(phase="fault") if outage is None and subject.relieved is not None:
                subject.relieved.retired_s = at_s
                _blame_node(subject.relieved, event)
            case (
                ev.Exit(drained_node=str())
                | ev.Exit(phase="stopped", returncode=exit_codes.SECOND_OPINION)
            ):
                subject.drained = event
            case ev.Exit(phase="fault"):
                gone_s = at_s if subject.retired_s is None else min(subject.retired_s, at_s)
                outage = self._detect(event, gone_s, min(gone_s, at_s - event.silent_s))
                _blame_node(outage, event)
                outage.retired_s, subject.retired_s = at_s, None
                # A broken connection is often noticed before the signal that broke it.
                ended_by = _SIGNAL_NAMES.get(event.signal or 0, "")
                if role == "engine" and ended_by not in outage.cause:
                    outage.cause += f"; ended by {ended_by}"
            case ev.Restart(phase="in_process"):  # other restarts follow an exit
                self._detect(event, at_s).retired_s = at_s
                subject.respawned = True
            case ev.Spawn() if event.phase != "adopted":
                subject.respawned, subject.relieved = True, None
                if event.phase == "promoted" and outage is not None:
                    outage.replaced_s = at_s
            case ev.Promote(replaces=str(lost)) if lost in self._subjects:
                self._replaces[name] = lost
                outage = self._subjects[lost].relieved = self.open.get(lost)
                if outage is not None:
                    outage.replaced_s = at_s
            case ev.Scale(phase="removed"):
                self._close(name, at_s)
                del self._subjects[name]
            case ev.Ready() if outage is not None and name not in self._replaces.values():
                if outage.replaced_s is None:
                    outage.replaced_s = at_s
                if role in ("lighthouse", *SERVING_HELPERS):
                    self._close(name, at_s)
            case ev.Transition() if role == "engine":
                self._transition(name, subject, event)

    def _move(self, subject: _Subject, left: ev.Exit) -> None:
        """Making way for a successor is no fault, but the time until it works again is lost."""
        cause = (
            f"node {left.drained_node} was drained" if left.drained_node else first_line(left.cause)
        )
        outage = self._begin(left.subject, cause, left.mono_s)
        _mark_detected(outage, "", left.mono_s)
        outage.retired_s, outage.drained, subject.drained = left.mono_s, True, None

    def _transition(self, name: str, subject: _Subject, event: ev.Transition) -> None:
        if event.version is not None:
            subject.version = event.version
        if event.new == "suspect":
            self._detect(event, event.mono_s)
        elif event.new == "retired":
            subject.retired_s = event.mono_s
        elif event.new == "standby" and name not in self._replaces.values():
            self._close(name, event.mono_s)
        elif event.new in ("stale", "serving"):
            subject.retired_s = None
        if event.new != "serving":
            return
        lost = self._replaces.pop(name, None)
        if lost is not None:
            self._subjects[lost].version = subject.version
            self._close(lost, event.mono_s)
        elif name in self.open and (
            _recovered(subject) or self.open[name].injected not in HARD_FAULTS
        ):
            self._close(name, event.mono_s)
        self._close("serving", event.mono_s)

    # Events that a trainer group or the rollout role writes -----------------------------

    def _written_by(self, name: str, subject: _Subject, event: ev.TypedEvent) -> None:
        at_s = event.mono_s
        if subject.writer not in (None, event.writer):  # a successor, even if no exit was reported
            cause = "replaced by another process"
            outage = self.open.get(name) or self._begin(name, cause, subject.last_s)
            _mark_detected(outage, cause, at_s)
            subject.respawned = True
            if outage.replaced_s is None:
                outage.replaced_s = at_s
        subject.writer, subject.last_s = event.writer, at_s
        if isinstance(event, ev.Phase):
            subject.computing_step = event.step if event.phase in COMPUTES else None
        outage = self.open.get(name)
        if outage is not None and not _overtaken(event, outage):
            works = _rollout_works if name == "rollout" else _trainer_works
            if works(subject, outage, event):
                self._close(name, at_s)
        if isinstance(event, ev.Commit):
            self._close("supervisor", at_s)


def _overtaken(event: ev.TypedEvent, outage: Outage) -> bool:
    """Whether the event was still on its way from a node when the outage was noticed."""
    return event.node is not None and event.mono_s < (outage.detected_s or outage.began_s)


def _blame_node(outage: Outage, event: ev.Exit) -> None:
    """If a node was lost, the outage began with its last answer, whatever was noticed first."""
    outage.lost_node = event.lost_node or outage.lost_node
    if event.lost_node is not None and outage.injected is None:
        outage.began_s = min(outage.began_s, event.mono_s - event.silent_s)
        outage.cause = first_line(event.lost_why)


def _trainer_works(subject: _Subject, outage: Outage, event: ev.TypedEvent) -> bool:
    """Advance the outage. A group works again once it reports a commit."""
    match event:
        case ev.Phase():
            if subject.respawned and outage.replaced_s is None:
                outage.replaced_s = event.mono_s
            survived = outage.detected_s is not None and outage.injected not in HARD_FAULTS
            return event.phase == "report" and (_recovered(subject) or survived)
        case ev.Heal() | ev.Quorum() if outage.detected_s is not None:
            outage.connected_s = event.mono_s
        case ev.MemorySnapshot():
            outage.restored_from = event.source
        case ev.Refuse():
            _mark_detected(outage, first_line(event.cause), event.mono_s)
    return False


def _rollout_works(subject: _Subject, outage: Outage, event: ev.TypedEvent) -> bool:
    if event.late or (isinstance(event, ev.Phase) and event.phase not in LEDGER_ANSWERS):
        return False
    replaced = subject.respawned and outage.replaced_s is not None
    return (replaced and not isinstance(event, ev.Ready)) or subject.lifted_s is not None


def _recovered(subject: _Subject) -> bool:
    return subject.respawned or subject.lifted_s is not None


def _mark_detected(outage: Outage, cause: str, at_s: float) -> None:
    if outage.detected_s is None:
        outage.detected_s = at_s
        if outage.injected is not None and cause not in outage.cause:
            outage.cause += f"; {cause}"


def _tally(outage: Outage) -> dict[str, float]:
    return {"closed": 1, **outage.phase_s} if outage.closed else {"open": 1}
