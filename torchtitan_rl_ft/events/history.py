"""The part of the run model that grows with the run. Only the final report keeps it."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from dataclasses import dataclass

from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import first_line
from torchtitan_rl_ft.events.nodes import Nodes, on_nodes
from torchtitan_rl_ft.events.processes import role_of

WALL_JUMP_S = 1.0
"""If the wall clock and the monotonic clock drift apart by more, the wall clock was set."""

SIGNAL_S = 5.0
"""A scheduler may signal every process this long before the job reports that it stops."""


@dataclass(frozen=True)
class Recovery:
    """One heal of a trainer group, from the fault to its first commit.

    `detection` lasts until the process exits, `start` until its successor asks for a quorum. Both
    are 0 for a group that healed without a restart. `total_s` is measured independently.
    """

    name: str
    step: int
    n_bytes: int
    phase_s: dict[str, float]
    total_s: float


class Segment:
    """What happened between one start of the supervisor and the next."""

    def __init__(self, start_s: float = 0.0, start_wall_s: float = 0.0) -> None:
        self.start_s = self.end_s = start_s
        self.run: ev.Run | None = None  # the supervisor's start, or its end
        self.commit_s: list[tuple[int, float]] = []  # step and time
        self.dumps: dict[int, ev.Dump] = {}
        self.evaluations: list[ev.Eval] = []
        self.transport: str | None = None
        self.drops = 0
        self.recoveries: list[Recovery] = []
        self.wall_jumps_s: list[float] = []
        self._incidents: Counter[str] = Counter()
        self._incident_of: dict[str, str] = {}  # by process name, since its start
        self._nodes = Nodes()
        self._clock_offset_s = start_wall_s - start_s
        self._crashes: list[ev.Exit] = []
        self._stop_s = math.inf
        self._saved_steps: set[int | None] = set()
        self._save_s: dict[int, float] = defaultdict(float)  # by step
        self._phase: dict[str, ev.Phase] = {}  # by process name
        self._fault_s: dict[str, float] = {}  # by process name, since its last phase
        self._exit_s: dict[str, tuple[float, float]] = {}  # by process name: fault and exit
        self._quorum_s: dict[ev.ProcessKey, float] = {}
        self._healing = defaultdict[ev.ProcessKey, list[tuple[ev.Heal, float, float, float]]](list)

    @property
    def incidents(self) -> Counter[str]:
        """Lost nodes, faults, injections and refusals, by description."""
        return Counter(loss.line() for loss in self._nodes.losses) + self._incidents

    @property
    def crashes(self) -> list[str]:
        """The processes that exited unexpectedly while the job was not stopping. A lost node
        counts once, as a trainer if it had one."""
        found = [e.subject for e in self._crashes if e.mono_s < self._stop_s - SIGNAL_S]
        lost = (loss.processes for loss in self._nodes.losses)
        return found + [max(names, key=lambda n: role_of(n) == "trainer") for names in lost]

    @property
    def save_costs_s(self) -> list[float]:
        """How long each checkpoint blocked the group that saved it."""
        return [seconds for step, seconds in self._save_s.items() if step in self._saved_steps]

    def add(self, event: ev.TypedEvent, new_fault: bool) -> None:
        at_s = event.mono_s
        self.end_s = max(self.end_s, at_s)
        if abs(jump_s := event.wall_s - at_s - self._clock_offset_s) > WALL_JUMP_S:
            self.wall_jumps_s.append(jump_s)
            self._clock_offset_s += jump_s
        self._count_fault(event, new_fault)
        match event:
            case ev.Phase():
                self._enter(event)
            case ev.Run():
                self.run = event
            case ev.Commit():
                self.commit_s.append((event.step, at_s))
            case ev.Checkpoint():
                self._saved_steps.add(event.step)
            case ev.Dump():
                self.dumps[event.step] = event
            case ev.Eval():
                self.evaluations.append(event)
            case ev.Publish() if event.step:  # the initial weights always come from a folder
                self.transport = event.transport or self.transport
            case ev.Drop():
                self.drops += 1
            case ev.Refuse():
                self._incidents["refused commits"] += 1
            case ev.Stop(replica_id=None):
                self._stop_s = min(self._stop_s, at_s)
            case ev.Chaos() | ev.Fault():
                self._fault_s[event.subject] = at_s
                if event.phase == "inject":
                    self._incidents[f"injected: {event.cause}"] += 1
            case ev.Exit():
                fault_s = self._fault_s.get(event.subject, at_s - event.silent_s)
                self._exit_s[event.subject] = fault_s, at_s
                if event.phase == "fault" and event.lost_node is None:
                    self._crashes.append(event)
            case ev.Heal():
                quorum_s = self._quorum_s.get(event.writer, at_s)
                fault_s, exit_s = self._exit_s.pop(event.name, (quorum_s, quorum_s))
                self._healing[event.writer].append((event, fault_s, exit_s, quorum_s))

    def _count_fault(self, event: ev.TypedEvent, new_fault: bool) -> None:
        self._nodes.add(event)
        if isinstance(event, ev.Exit) and event.lost_node is not None:
            if symptom := self._incident_of.pop(event.subject, None):  # such as a failed probe
                self._incidents[symptom] -= 1
        elif new_fault:
            text = f"{event.subject}{on_nodes(event.nodes)}: {first_line(event.cause)}"
            self._incidents[text] += 1
            self._incident_of[event.subject] = text
        elif isinstance(event, ev.Spawn | ev.Install):
            self._incident_of.pop(event.subject, None)

    def _enter(self, event: ev.Phase) -> None:
        at_s, writer, last = event.mono_s, event.writer, self._phase.get(event.name)
        self._phase[event.name] = event
        self._fault_s.pop(event.name, None)
        if last is not None and last.phase == "checkpoint" and last.step and last.writer == writer:
            # A phase carries the next step. Groups that do not save leave it at once.
            self._save_s[last.step - 1] = max(self._save_s[last.step - 1], at_s - last.mono_s)
        if event.phase == "quorum":
            self._quorum_s[writer] = at_s
        elif event.phase == "report":
            for heal, fault_s, exit_s, quorum_s in self._healing.pop(writer, []):
                phase_s = {
                    "detection": exit_s - fault_s,
                    "start": quorum_s - exit_s,
                    "quorum": heal.quorum_s,
                    "transfer": heal.transfer_s,
                    "load": heal.load_s,
                    "first_step": at_s - heal.mono_s,
                }
                total_s = at_s - fault_s
                self.recoveries.append(Recovery(heal.name, heal.step, heal.bytes, phase_s, total_s))
