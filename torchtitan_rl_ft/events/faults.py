"""The faults of a run, one record each. Every view takes its count from here.

One fault causes several events: its injection, a failed install, a failed probe, an exit. They
join one record until the process is replaced or works again. The processes of a lost node share a
record. A drain is no fault, nor is a suspicion that was cleared.
"""

from __future__ import annotations

import math
import signal
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import first_line
from torchtitan_rl_ft.events.nodes import on_nodes
from torchtitan_rl_ft.events.outage import Outage
from torchtitan_rl_ft.events.outages import Outages
from torchtitan_rl_ft.events.processes import role_of
from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.host.terminal import duration

SIGNAL_S = 5.0
"""A scheduler may signal every process this long before the job reports that it stops."""

_STORAGE = ("storage", ("storage",))


@dataclass(eq=False)
class FaultRecord:
    number: int  # from 1, over all run segments
    role: str  # "node" for a lost node
    parts: list[str]
    cause: str
    mono_s: float
    wall_s: float
    step: int  # that was being trained
    nodes: tuple[str, ...] = ()
    symptom: str = ""  # an `ev.Symptom`, if a guard has found it
    verdict: str = ""
    lost_s: float = 0.0  # as reported with the symptom; a restart costs an outage besides
    injected: bool = False
    noticed: bool = True  # False if only its injection was reported
    excused: bool = False  # the job was stopping, or its input was refused
    rewound: bool = False  # the run lost steps, back to a checkpoint or the initial weights
    ended: set[str] = field(default_factory=set)  # processes that have exited
    down: set[str] = field(default_factory=set)  # parts that do not work yet

    def line(self) -> str:
        if self.role == "node":
            return f"{self.cause} ({', '.join(self.parts)})"
        who = ev.name_parts(self.parts, self.verdict) + on_nodes(self.nodes)
        cost = f"; cost {duration(self.lost_s)}" if self.lost_s >= 1 else ""
        return f"{who}: {self.cause}{cost}"

    def to_json(self) -> dict[str, Any]:
        keys = ("role", "parts", "cause", "wall_s", "step", "symptom", "verdict", "lost_s")
        found = {key: getattr(self, key) for key in keys} | {"recovered": not self.down}
        if self.nodes:
            found["nodes"] = self.nodes
        return found


class Faults:
    """The part of the run model that records faults. It lists at most `limit`, and counts all.
    Give each event to `outages` first."""

    def __init__(self, outages: Outages, limit: int | None = None) -> None:
        self.new: FaultRecord | None = None  # the record that the last event has opened
        self._outages = outages
        self._records: deque[FaultRecord] = deque(maxlen=limit)
        self._evicted: Counter[str] = Counter()  # by role
        self._last_number = 0
        self._earlier = 0
        self._step = 0
        self._joins: dict[str, FaultRecord] = {}  # by part: where further evidence belongs
        self._lasting: dict[tuple[str, tuple[str, ...]], FaultRecord] = {}  # by symptom and parts
        self._nodes: dict[str, tuple[str, ...]] = {}  # by process, as of its last start
        self._lost_nodes: dict[str, FaultRecord] = {}
        self._awaited: dict[str, Outage] = {}  # by process
        self._stop_s = math.inf
        self._trained = False
        self._saved_step = 0
        self._snapshot_step: int | None = None  # restored since the last commit

    @property
    def records(self) -> list[FaultRecord]:
        """The faults that count, oldest first."""
        return [record for record in self._records if not record.excused]

    @property
    def count(self) -> int:
        return self._evicted.total() + len(self.records)

    @property
    def lasting(self) -> list[FaultRecord]:
        """The faults of parts that are still wrong or slow, or of what the job waits for."""
        return [record for record in self.of_last_segment() if record.symptom and record.down]

    def by_role(self, *, recovered: bool) -> Counter[str]:
        listed = Counter(r.role for r in self.records if recovered != bool(r.down))
        return listed + self._evicted if recovered else listed

    def of_last_segment(self) -> list[FaultRecord]:
        """With the excused ones."""
        return [record for record in self._records if record.number > self._earlier]

    def add(self, event: ev.TypedEvent) -> None:
        self.new = None
        name = event.subject
        outage = self._outages.open.get(name)
        match event:
            case ev.Run():
                self._run(event)
            case ev.Commit():
                self._commit(event)
            case ev.Checkpoint(step=int(step)) | ev.Restore(step=int(step)):
                self._saved_step = step
            case ev.MemorySnapshot(phase="restored"):
                self._snapshot_step = event.step
            case ev.Supersede():
                self._rewind(event)
            case ev.Stop(replica_id=None) | ev.Phase(phase="exiting"):
                self._stop_s = min(self._stop_s, event.mono_s)
                for record in self.of_last_segment():
                    if record.down or record in self._joins.values():
                        self._excuse_if_signalled(record)
            case ev.Chaos(phase="inject") if outage and outage is not self._awaited.get(name):
                if outage.injected is not None:
                    record = self._blame(name, self._open(event, [name]))
                    record.injected, record.noticed = True, False
            case ev.Fault() if event.has_symptom:
                self._verdict(event)
            case ev.Fault():
                self._excuse_if_signalled(self._evidence(event))
            case ev.Restart(phase="in_process") if outage is not None:
                self._evidence(event)
                del self._joins[name]
            case ev.Exit(phase="fault", lost_node=str(node)):
                self._lost_with(node, event)
            case ev.Exit(phase="fault"):
                self._crash(event)
            case ev.Spawn() if event.phase != "adopted":
                self._replaced(name)
                self._nodes[name] = event.nodes
                for node in event.nodes:
                    self._lost_nodes.pop(node, None)
            case ev.Scale(phase="removed"):
                self._replaced(name)
            case ev.Partial(lost_worker=True):
                self._open(event, [name]).role = "environment"
            case ev.Phase() if outage and not outage.drained and name not in self._awaited:
                self._unreported(outage, event)
        for name in [name for name, o in self._awaited.items() if o.done_s is not None]:
            self._works_again(name, event)

    def _open(self, event: ev.TypedEvent, parts: list[str]) -> FaultRecord:
        if len(self._records) == self._records.maxlen and not self._records[0].excused:
            self._evicted[self._records[0].role] += 1
        self._last_number += 1
        self.new = FaultRecord(
            number=self._last_number,
            role=role_of(parts[0]).partition(" ")[0],  # "batch 7" is a batch
            parts=parts,
            cause=first_line(event.cause),
            mono_s=event.mono_s,
            wall_s=event.wall_s,
            step=event.step or self._step + 1,
            nodes=event.nodes,
        )
        self._records.append(self.new)
        return self.new

    def _blame(self, name: str, record: FaultRecord) -> FaultRecord:
        self._joins[name] = record
        if (outage := self._outages.open.get(name)) is not None:
            self._awaited[name] = outage
            record.down.add(name)
        return record

    # Processes that fail ----------------------------------------------------------------

    def _evidence(self, event: ev.TypedEvent) -> FaultRecord:
        name = event.subject
        record = self._joins.get(name) or self._shared_cause(event) or self._under_way(name)
        was_killed = isinstance(event, ev.Exit) and event.signal == signal.SIGKILL
        if record is None and not was_killed:
            record = self._lasting.get(_STORAGE)  # it explains any error
        record = record or self._open(event, [name])
        if not record.noticed:
            record.noticed = True
            record.cause, record.nodes = first_line(event.cause), event.nodes
        return self._blame(name, record)

    def _shared_cause(self, event: ev.TypedEvent) -> FaultRecord | None:
        """The bad batch, or the undecided verdict, for which all groups exit."""
        code = event.returncode if isinstance(event, ev.Exit) else None
        for record in reversed(self.of_last_segment()):
            undecided = record.verdict == ev.Verdict.UNDECIDED and event.subject in record.parts
            if code == ExitCode.WRONG_RESULT and undecided:
                return record
            if code == ExitCode.NUMERIC and record.role == "batch":
                return record
        return None

    def _under_way(self, name: str) -> FaultRecord | None:
        """The fault that explains why a replacement does not answer yet."""
        outage = self._outages.open.get(name)
        if outage and outage is self._awaited.get(name):
            return next((r for r in reversed(self._records) if name in r.down), None)
        return None

    def _crash(self, event: ev.Exit) -> None:
        name = event.subject
        record = self._evidence(event)
        if name in record.ended and record.role != "storage":
            record = self._blame(name, self._open(event, [name]))
        record.ended.add(name)
        self._excuse_if_signalled(record)

    def _lost_with(self, node: str, event: ev.Exit) -> None:
        name = event.subject
        own = self._joins.get(name)  # such as a failed probe
        if own is not None and (own.ended or own.symptom):
            own = None
        loss = self._lost_nodes.get(node)
        if loss is None:
            loss = self._lost_nodes[node] = own or self._open(event, [name])
            loss.role, loss.parts, loss.nodes = "node", [], (node,)
            loss.cause, loss.noticed = first_line(event.lost_why), True
        elif own is not None and own in self._records:
            self._records.remove(own)
        loss.parts.append(name)
        self._blame(name, loss).ended.add(name)

    def _unreported(self, outage: Outage, event: ev.TypedEvent) -> None:
        """Only its successor shows that a process has ended."""
        record = self._blame(outage.name, self._open(event, [outage.name]))
        record.cause, record.ended = outage.cause, {outage.name}
        del self._joins[outage.name]

    def _excuse_if_signalled(self, record: FaultRecord) -> None:
        # Serving may end an engine that has failed a request before it sees the engine exit.
        ended = record.ended or record.role == "engine"
        if ended and not (record.injected or record.symptom or record.role == "node"):
            record.excused = record.mono_s >= self._stop_s - SIGNAL_S

    def _replaced(self, name: str) -> None:
        self._joins.pop(name, None)
        for symptom, parts in list(self._lasting):
            # A new rollout role reports an outage anew, if it meets one.
            reported_anew = name == "rollout" and symptom == ev.Symptom.SERVICE
            if parts == (name,) or reported_anew:
                record = self._lasting.pop((symptom, parts))
                if name not in self._awaited:
                    record.down.clear()

    def _works_again(self, name: str, event: ev.TypedEvent) -> None:
        del self._awaited[name]
        # A standby engine may take over before the exit of the lost one is reported.
        if role_of(name) != "engine" or event.subject == name:
            self._joins.pop(name, None)
        for record in self._records:
            if name in record.down and record not in self._lasting.values():
                record.down.remove(name)
                if record.number > self._earlier:
                    record.excused = False

    # Parts that keep running ------------------------------------------------------------

    def _verdict(self, event: ev.Fault) -> None:
        symptom = str(event.phase)
        parts = event.parts or [event.subject]
        if symptom == ev.Symptom.STORAGE:
            parts = [symptom]
        record = self._continued(symptom, parts)
        if event.verdict == ev.Verdict.CLEARED:
            if record is not None:
                record.lost_s += event.lost_s
                record.down &= self._awaited.keys()
            return
        known = self._joins.get(parts[0])
        if record is None and known is not None:
            repeats = known.symptom == symptom and event.convicted
            if repeats or not known.noticed:
                record = known
        record = record or self._open(event, parts)
        record.parts, record.cause, record.noticed = list(parts), first_line(event.cause), True
        nodes = (node for part in parts for node in self._nodes.get(part, ()))
        record.nodes = tuple(dict.fromkeys(nodes)) or record.nodes
        record.symptom, record.verdict = symptom, event.verdict
        record.lost_s += event.lost_s
        for name in event.convicted:
            self._blame(name, record)
        if not event.convicted and event.verdict != ev.Verdict.TRANSIENT:
            self._lasting[symptom, tuple(parts)] = record
            if event.verdict == ev.Verdict.PERSISTENT:
                record.down.update(parts)

    def _continued(self, symptom: str, parts: list[str]) -> FaultRecord | None:
        """Take the fault that a verdict repeats, decides or clears."""
        for key in self._lasting:
            if key[0] == symptom and set(parts) <= set(key[1]):
                return self._lasting.pop(key)
        return None

    # The run ----------------------------------------------------------------------------

    def _run(self, event: ev.Run) -> None:
        if event.bad_input and not self._trained:
            for record in self.of_last_segment():
                record.excused = True
        if not event.starts_segment:
            if event.exit_code:
                for name, record in self._joins.items():
                    if not record.ended:  # it has ended the job instead of a process
                        record.down.add(name)
            return
        outage = self._outages.open.get("supervisor")
        if outage is not None and outage is not self._awaited.get("supervisor"):
            self._unreported(outage, event)
        elif outage is not None and (injected := self._joins.get("supervisor")):
            injected.ended.add("supervisor")
        self._earlier = self._last_number
        self._stop_s = math.inf
        self._trained = False
        self._joins, self._lasting, self._lost_nodes, self._awaited = {}, {}, {}, {}

    def _rewind(self, event: ev.Supersede) -> None:
        """Blame the latest fault, if any, unless a snapshot or a peer has supplied the state."""
        if event.to_step > self._saved_step or event.to_step == self._snapshot_step:
            return
        for record in reversed(self.records):
            recent = record.number > self._earlier and record.step >= event.from_step
            if record.role != "engine" and (record.down or recent):
                record.rewound = True
                return

    def _commit(self, event: ev.Commit) -> None:
        if not self._trained:  # a resumed run has started every process anew
            for record in self._records:
                if record.number <= self._earlier:
                    record.down.clear()
        self._trained = True
        self._step = event.step
        self._snapshot_step = None
        self._joins = {n: r for n, r in self._joins.items() if r.down or r.role == "engine"}
        self._lasting = {k: r for k, r in self._lasting.items() if r.down or r.step >= event.step}
