"""The current state of each role and engine, and the count of their restarts."""

from __future__ import annotations

import functools
import re
from collections import Counter
from dataclasses import dataclass

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import UPDATING, first_line

GONE = frozenset({"ended", "restarting", "parked"})

JOINED = "joined"
"""The role of another machine's engine. It has no outages, because nobody waits for its return."""

MAX_REASON_CHARS = 300


@functools.lru_cache(maxsize=4096)
def role_of(name: str) -> str:
    """The role of a process or rank: "trainer" for "trainer-1" and for "trainer-1.0"."""
    return re.sub(r"-\d+(\.\d+)?$", "", name)


def is_engine(name: str) -> bool:
    return role_of(name) in ("engine", JOINED)


def reason_of(event: ev.TypedEvent) -> str:
    return first_line(event.cause)[:MAX_REASON_CHARS]


@dataclass
class ProcessRecord:
    """A role or an engine, across its incarnations."""

    name: str
    state: str = "starting"
    """starting, up, restarting, ended or parked. Instead of "up", an engine has a state of
    serving/engines/states.py, "lent" or "unknown"."""

    since_mono_s: float = 0.0  # when the state or phase last changed
    pid: int | None = None
    nodes: tuple[str, ...] = ()  # on a cluster, while it runs; `pid` is that of the first
    parent: str | None = None  # the role that supervises it
    phase: str | None = None
    step: int | None = None
    restarts: int = 0  # in this run segment
    reason: str = ""  # for its last exit, fault or restart
    version: int | None = None
    serving: bool = False  # an engine that serves, or is between two versions that it serves
    waits_for_node: bool = False  # why it is parked

    @property
    def alive(self) -> bool:
        return self.state in ("starting", "up")

    def enter(self, state: str, event: ev.TypedEvent) -> None:
        if state == "ended":
            self.pid, self.nodes = None, ()
        if self.state == "lent" and state in ("draining", "retired", "ended"):
            return  # the engine makes way for the borrower
        self.state, self.since_mono_s = state, event.mono_s
        self.serving = state == "serving" or (self.serving and state in UPDATING)
        self.waits_for_node = isinstance(event, ev.Park) and event.waits_for_node
        if self.waits_for_node:
            self.reason = reason_of(event)


class Processes:
    """The part of the run model that follows processes. Counters span all run segments."""

    def __init__(self) -> None:
        self.roles: dict[str, ProcessRecord] = {}
        self.engines: dict[str, ProcessRecord] = {}
        self.restarts: Counter[str] = Counter()  # by role
        self._parked: dict[str, str] = {}  # process -> the role that parked it

    @property
    def parked(self) -> list[str]:
        """The job is degraded while any process is parked."""
        return sorted(self._parked)

    @property
    def joined(self) -> list[str]:
        return [name for name in self.engines if role_of(name) == JOINED]

    def add(self, event: ev.TypedEvent) -> None:
        match event:
            case ev.Phase():
                role = self._process(event.name, event)
                if event.node is not None and role.state in GONE:
                    return  # it was delayed on its way from the node
                role.enter("up", event)
                role.phase, role.step = event.phase, event.step
                if role.name == event.name:
                    role.pid = event.writer_pid
            case ev.Run():
                self._run(event)
            case ev.Spawn():
                self._spawn(event)
            case ev.Ready() if role_of(event.subject) != "engine":
                role = self._process(event.subject, event)
                role.enter("up", event)
                if role.pid is None and event.subject == event.name:  # started by hand
                    role.pid = event.writer_pid
            case ev.Fault():
                self._fault(event)
            case ev.Exit():
                self._exit(event)
            case ev.Restart():
                process = self._restarted(event)
                process.reason = reason_of(event)
                if process.state == "ended":
                    process.enter("restarting", event)
            case ev.Park(phase="parked"):
                self._process(event.subject, event).enter("parked", event)
                self._parked[event.subject] = event.name
            case ev.Park():
                self._parked.pop(event.subject, None)
            case ev.Scale(phase="removed"):
                self.roles.pop(event.subject, None)
                self.engines.pop(event.subject, None)
            case ev.Promote(standby=str(standby)):
                self.roles.pop(standby, None)  # it continues under the group's name
            case ev.Transition(new="retired") if role_of(event.subject) == JOINED:
                self.engines.pop(event.subject, None)
            case ev.Transition() if is_engine(event.subject):
                engine = self._process(event.subject, event)
                engine.enter(event.new, event)
                if event.version is not None:
                    engine.version = event.version
                if event.new in ("suspect", "retired"):
                    engine.reason = reason_of(event)
            case ev.Install() if event.subject in self.engines:
                self.engines[event.subject].version = event.version
            case ev.Lend() if event.subject in self.engines:
                engine = self.engines[event.subject]
                engine.enter("lent" if event.phase == "lend" else "restarting", event)
                engine.reason = reason_of(event)

    def _process(self, name: str, event: ev.TypedEvent) -> ProcessRecord:
        name = name.partition(".")[0]  # a rank counts as its group
        known = self.engines if is_engine(name) else self.roles
        if name not in known:
            known[name] = ProcessRecord(name)
        if name != event.name:
            known[name].parent = event.name
        return known[name]

    def _run(self, event: ev.Run) -> None:
        self._parked.clear()
        # Weight servers on a cluster belong to the serving session, like engines.
        kept = {n: p for n, p in self.roles.items() if p.parent == "serving" and p.nodes}
        if not event.starts_segment:
            for role in self.roles.values():
                if role.state != "ended" and role.name not in kept:
                    role.enter("ended", event)
            return
        self.roles = {event.name: ProcessRecord(event.name, "up", event.mono_s, event.writer_pid)}
        if event.phase == "reattach":
            self.roles |= kept
        else:
            self.engines = {}
        for engine in self.engines.values():
            engine.enter("unknown", event)
            engine.restarts = 0

    def _spawn(self, event: ev.Spawn) -> None:
        promoted = event.phase == "promoted"
        process = self._restarted(event) if promoted else self._process(event.subject, event)
        process.pid, process.phase, process.step, process.version = event.pid, None, None, None
        process.nodes = event.nodes
        if process.waits_for_node:
            process.reason = ""
        process.enter("starting", event)

    def _restarted(self, event: ev.TypedEvent) -> ProcessRecord:
        self.restarts[role_of(event.subject)] += 1
        process = self._process(event.subject, event)
        process.restarts += 1
        return process

    def _fault(self, event: ev.Fault) -> None:
        for part in event.parts if event.has_symptom else [event.subject]:
            name = part.partition(".")[0]
            process = self.engines.get(name) or self.roles.get(name)
            if process:
                process.reason = reason_of(event)

    def _exit(self, event: ev.Exit) -> None:
        process = self._process(event.subject, event)
        process.enter("ended", event)
        process.phase, process.reason = None, reason_of(event)
        # A restarted role gives its children new restart budgets.
        self._parked = {name: by for name, by in self._parked.items() if by != event.subject}
        if event.subject == "serving":  # its engines live on, and its other children die with it
            for name in self.joined:
                del self.engines[name]
            for engine in self.engines.values():
                if engine.state not in ("ended", "restarting", "lent"):
                    engine.enter("unknown", event)
            for role in self.roles.values():
                if role.parent == "serving":
                    role.enter("ended", event)
