"""The part of the run model that grows with the run. Only the final report keeps it."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from dataclasses import dataclass

from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import first_line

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
        self.incidents: Counter[str] = Counter()  # faults, injections and refusals, by description
        self.recoveries: list[Recovery] = []
        self.wall_jumps_s: list[float] = []
        self._clock_offset_s = start_wall_s - start_s
        self._crashes: list[ev.Exit] = []
        self._stop_s = math.inf
        self._saved_steps: set[int | None] = set()
        self._save_s: dict[int, float] = defaultdict(float)  # by step
        self._phase: dict[str, ev.Phase] = {}  # by process name
        self._fault_s: dict[str, float] = {}  # by process name, since its last phase
        self._exit_s: dict[str, tuple[float, float]] = {}  # by process name: fault and exit
        self._quorum_s: dict[int, float] = {}  # by pid
        self._healing: dict[int, list[tuple[ev.Heal, float, float, float]]] = defaultdict(list)

    @property
    def crashes(self) -> list[str]:
        """The processes that exited unexpectedly while the job was not stopping."""
        return [e.subject for e in self._crashes if e.mono_s < self._stop_s - SIGNAL_S]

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
        if new_fault:
            self.incidents[f"{event.subject}: {first_line(event.cause)}"] += 1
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
                self.incidents["refused commits"] += 1
            case ev.Stop(replica_id=None):
                self._stop_s = min(self._stop_s, at_s)
            case ev.Chaos() | ev.Fault():
                self._fault_s[event.subject] = at_s
                if event.phase == "inject":
                    self.incidents[f"injected: {event.cause}"] += 1
            case ev.Exit():
                self._exit_s[event.subject] = self._fault_s.get(event.subject, at_s), at_s
                if event.phase == "fault":
                    self._crashes.append(event)
            case ev.Heal():
                quorum_s = self._quorum_s.get(event.writer_pid, at_s)
                fault_s, exit_s = self._exit_s.pop(event.name, (quorum_s, quorum_s))
                self._healing[event.writer_pid].append((event, fault_s, exit_s, quorum_s))

    def _enter(self, event: ev.Phase) -> None:
        at_s, pid, last = event.mono_s, event.writer_pid, self._phase.get(event.name)
        self._phase[event.name] = event
        self._fault_s.pop(event.name, None)
        if last is not None and last.phase == "checkpoint" and last.step and last.writer_pid == pid:
            # A phase carries the next step. Groups that do not save leave it at once.
            self._save_s[last.step - 1] = max(self._save_s[last.step - 1], at_s - last.mono_s)
        if event.phase == "quorum":
            self._quorum_s[pid] = at_s
        elif event.phase == "report":
            for heal, fault_s, exit_s, quorum_s in self._healing.pop(pid, []):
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
