"""Turns a run's events into one record per fault. All counts, reports and alerts use these records.

One fault causes several events: perhaps its injection, then a failed install, a failed probe, and
an exit. These events join the same record until the process is replaced or works again. All
processes of a lost node share one record. A drained node is not a fault, nor is a suspicion that
was cleared.

There are two kinds of fault. A process that fails has an *outage* (outages.py), and its fault is
over when that ends. A part that keeps running but is wrong or slow has a *symptom*. The verdicts of
a *guard*, the check that looks for that symptom, open and close its fault.
"""

from __future__ import annotations

import math
import signal
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import first_line
from torchtitan_rl_ft.base.events.nodes import on_nodes
from torchtitan_rl_ft.base.events.outage import Outage
from torchtitan_rl_ft.base.events.outages import Outages
from torchtitan_rl_ft.base.events.processes import JOINED, role_of
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.terminal import duration

SIGNAL_S = 5.0
"""An exit up to this long before the job reports that it is stopping does not count as a fault. A
cluster scheduler may signal all processes at once, and some exit before the job has reacted."""

_STORAGE = ("storage", ("storage",))
"""The (symptom, parts) key under which `Faults._lasting` holds a current storage failure."""


@dataclass(eq=False)
class FaultRecord:
    """One fault: what failed, why, and whether it has recovered."""

    number: int
    """The fault's position among all faults of the run, from 1. It continues across resumes."""
    role: str
    """The kind of part that failed, such as "trainer" or "engine". It is "node" for a lost node."""
    parts: list[str]
    cause: str
    mono_s: float
    wall_s: float
    step: int
    """The step that was being trained when the fault occurred."""
    nodes: tuple[str, ...] = ()
    symptom: str = ""
    """The `ev.Symptom` of a part that keeps running but is wrong or slow, or "" for a process that
    crashed or hung."""
    verdict: str = ""
    lost_s: float = 0.0
    """The time that a wrong or slow part has cost, as its fault events report it. The time of a
    restart is not included, because the process's `Outage` counts that."""
    injected: bool = False
    noticed: bool = True
    """Whether the job has detected the fault. It is False while the only event is the fault's
    injection."""
    excused: bool = False
    """Whether the record is left out of the counts, because the job was stopping anyway or had
    refused its input."""
    rewound: bool = False
    """Whether the fault made the run lose steps and go back to a checkpoint or to the initial
    weights."""
    ended: set[str] = field(default_factory=set)
    """The names of the processes that have exited in this fault."""
    down: set[str] = field(default_factory=set)
    """The names of the parts that do not work again yet. The fault is recovered once this is empty.
    """

    def line(self) -> str:
        """Describe the fault in one line for the console and reports."""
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
    """The part of the run model that keeps the fault records.

    Give each event to `outages` first, and then to `add`. Only the newest `limit` records are kept,
    but the counts include all.
    """

    def __init__(self, outages: Outages, limit: int | None = None) -> None:
        self.new: FaultRecord | None = None
        """The record that the most recent event has opened, or None. Alerts are sent for this
        record."""
        self._outages = outages
        self._records: deque[FaultRecord] = deque(maxlen=limit)
        self._evicted: Counter[str] = Counter()
        """By role, the number of faults whose records were dropped to stay within `limit`."""
        self._last_number = 0
        self._earlier = 0
        """The number of the last record before the current run segment, which is the current job's
        part of the run."""
        self._step = 0
        self._joins: dict[str, FaultRecord] = {}
        """For each part with a current fault, the record that further events about that part join.
        """
        self._lasting: dict[tuple[str, tuple[str, ...]], FaultRecord] = {}
        """The faults that have a symptom, such as a slow part or failing storage, by symptom and
        parts. They are kept because a later verdict may confirm one, name its culprit, or clear it.
        """
        self._nodes: dict[str, tuple[str, ...]] = {}
        """The nodes on which each process was last started."""
        self._lost_nodes: dict[str, FaultRecord] = {}
        """The record of each lost node, until a process starts on that node again."""
        self._awaited: dict[str, Outage] = {}
        """For each process that is down, the outage whose end will mark its fault as recovered."""
        self._stop_s = math.inf
        """When the current job reported that it is stopping, or infinity if it has not."""
        self._trained = False
        """Whether the current job has committed a step."""
        self._saved_step = 0
        self._snapshot_step: int | None = None
        """The step of a memory snapshot that was restored since the last commit, if any."""

    @property
    def records(self) -> list[FaultRecord]:
        """The kept records, oldest first, without the excused ones."""
        return [record for record in self._records if not record.excused]

    @property
    def count(self) -> int:
        return self._evicted.total() + len(self.records)

    @property
    def lasting(self) -> list[FaultRecord]:
        """The current job's faults whose symptom persists: a part that is still wrong or slow, or
        storage or failing calls that the job still waits for."""
        return [record for record in self.of_last_segment() if record.symptom and record.down]

    def by_role(self, *, recovered: bool) -> Counter[str]:
        """Count either the recovered or the unrecovered faults, by role. A dropped record counts as
        recovered."""
        listed = Counter(r.role for r in self.records if recovered != bool(r.down))
        return listed + self._evicted if recovered else listed

    def of_last_segment(self) -> list[FaultRecord]:
        """Return the records of the run's latest job, including the excused ones."""
        return [record for record in self._records if record.number > self._earlier]

    def add(self, event: ev.TypedEvent) -> None:
        """Update the records with the run's next event."""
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
            case ev.Transition(new="retired") if role_of(name) == JOINED:
                self._replaced(name)
            case ev.Partial(lost_worker=True):
                self._open(event, [name]).role = "environment"
            case ev.Phase() if outage and not outage.drained and name not in self._awaited:
                self._unreported(outage, event)
        for name in [name for name, o in self._awaited.items() if o.done_s is not None]:
            self._works_again(name, event)

    def _open(self, event: ev.TypedEvent, parts: list[str]) -> FaultRecord:
        """Start a new record for a fault of `parts`, with the cause and time of `event`."""
        if len(self._records) == self._records.maxlen and not self._records[0].excused:
            self._evicted[self._records[0].role] += 1
        self._last_number += 1
        self.new = FaultRecord(
            number=self._last_number,
            # The role is only the first word, so that a part named "batch 7" gets the role "batch".
            role=role_of(parts[0]).partition(" ")[0],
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
        """Make further events about the part `name` join `record`, and return the record.

        If the part has an open outage, it counts as down until that outage ends.
        """
        self._joins[name] = record
        outage = self._outages.open.get(name)
        if outage is not None:
            self._awaited[name] = outage
            record.down.add(name)
        return record

    # Processes that fail ----------------------------------------------------------------

    def _evidence(self, event: ev.TypedEvent) -> FaultRecord:
        """Return the record to which a sign of a process's failure belongs, and open a new one if
        no known fault explains it."""
        name = event.subject
        record = self._joins.get(name) or self._shared_cause(event) or self._under_way(name)
        was_killed = isinstance(event, ev.Exit) and event.signal == signal.SIGKILL
        if record is None and not was_killed:
            # While the storage fails, that explains any failure of a process except a SIGKILL.
            record = self._lasting.get(_STORAGE)
        record = record or self._open(event, [name])
        if not record.noticed:
            record.noticed = True
            record.cause, record.nodes = first_line(event.cause), event.nodes
        return self._blame(name, record)

    def _shared_cause(self, event: ev.TypedEvent) -> FaultRecord | None:
        """Return the earlier fault that explains this exit, if that fault makes all trainer groups
        exit.

        Such a fault is a batch with non-finite results, or a wrong result that could not be traced
        to one group.
        """
        code = event.returncode if isinstance(event, ev.Exit) else None
        for record in reversed(self.of_last_segment()):
            undecided = record.verdict == ev.Verdict.UNDECIDED and event.subject in record.parts
            if code == ExitCode.WRONG_RESULT and undecided:
                return record
            if code == ExitCode.NUMERIC and record.role == "batch":
                return record
        return None

    def _under_way(self, name: str) -> FaultRecord | None:
        """Return the fault from which the part is still recovering, if any. That fault explains why
        the part's replacement does not answer yet."""
        outage = self._outages.open.get(name)
        if outage and outage is self._awaited.get(name):
            return next((r for r in reversed(self._records) if name in r.down), None)
        return None

    def _crash(self, event: ev.Exit) -> None:
        """Record an unexpected exit. A second exit of the same process is a new fault, unless
        failing storage explains both."""
        name = event.subject
        record = self._evidence(event)
        if name in record.ended and record.role != "storage":
            record = self._blame(name, self._open(event, [name]))
        record.ended.add(name)
        self._excuse_if_signalled(record)

    def _lost_with(self, node: str, event: ev.Exit) -> None:
        """Add a process that has ended with its node to the one record of that lost node."""
        name = event.subject
        # The process may already have a record from an early sign of the node's loss, such as a
        # failed probe. That record becomes the node's record, or is removed if the node has a
        # record already.
        own = self._joins.get(name)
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
        """Record the fault of a process whose exit nobody has reported, and which shows only
        because a successor has started."""
        record = self._blame(outage.name, self._open(event, [outage.name]))
        record.cause, record.ended = outage.cause, {outage.name}
        del self._joins[outage.name]

    def _excuse_if_signalled(self, record: FaultRecord) -> None:
        """Leave a process's fault out of the counts if it came while the job was stopping, or just
        before (see `SIGNAL_S`)."""
        # An engine's fault needs no exit event to be excused. When a signalled engine fails a
        # request, serving may retire it before seeing it exit.
        ended = record.ended or record.role == "engine"
        if ended and not (record.injected or record.symptom or record.role == "node"):
            record.excused = record.mono_s >= self._stop_s - SIGNAL_S

    def _replaced(self, name: str) -> None:
        """Note that the part has been replaced or removed, so that its old faults take no further
        events or verdicts."""
        self._joins.pop(name, None)
        for symptom, parts in list(self._lasting):
            # If calls of the user's code still fail, a restarted rollout role reports that
            # again. So the old role's report ends here.
            reported_anew = name == "rollout" and symptom == ev.Symptom.SERVICE
            if parts == (name,) or reported_anew:
                record = self._lasting.pop((symptom, parts))
                if name not in self._awaited:
                    record.down.clear()

    def _works_again(self, name: str, event: ev.TypedEvent) -> None:
        """Mark a part as recovered in its records, now that its outage has ended."""
        del self._awaited[name]
        # A standby engine may end the outage before the lost engine's exit is reported. That exit
        # must still join the old record, so keep the entry in `_joins` in that case.
        if role_of(name) != "engine" or event.subject == name:
            self._joins.pop(name, None)
        for record in self._records:
            if name in record.down and record not in self._lasting.values():
                record.down.remove(name)
                # The process came back in this job, so its exit was not part of the job's stop, and
                # counts as a fault after all.
                if record.number > self._earlier:
                    record.excused = False

    # Parts that keep running ------------------------------------------------------------

    def _verdict(self, event: ev.Fault) -> None:
        """Apply a verdict on a part that keeps running but is wrong or slow: open its fault record,
        update the record, or mark the fault as over."""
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
        """Remove from `_lasting` and return the earlier fault with this `symptom` that includes all
        `parts`, if there is one. A new verdict updates that fault."""
        for key in self._lasting:
            if key[0] == symptom and set(parts) <= set(key[1]):
                return self._lasting.pop(key)
        return None

    # The run ----------------------------------------------------------------------------

    def _run(self, event: ev.Run) -> None:
        """Handle the start or the end of a job.

        A job that ends for bad input before it has trained has all its faults left out of the
        counts. A start begins a new run segment, whose events join no earlier record.
        """
        if event.bad_input and not self._trained:
            for record in self.of_last_segment():
                record.excused = True
        if not event.starts_segment:
            if event.exit_code:
                for name, record in self._joins.items():
                    # The job has failed, and no process exit was reported for this fault. So the
                    # fault has ended the whole job, and counts as not recovered.
                    if not record.ended:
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
        """Mark the latest fault that can explain a loss of committed steps as `rewound`.

        Nothing is marked if a memory snapshot or a peer has supplied the state, because the run
        then did not go back to a checkpoint.
        """
        if event.to_step > self._saved_step or event.to_step == self._snapshot_step:
            return
        for record in reversed(self.records):
            recent = record.number > self._earlier and record.step >= event.from_step
            if record.role != "engine" and (record.down or recent):
                record.rewound = True
                return

    def _commit(self, event: ev.Commit) -> None:
        """Note a committed step. Later events no longer join the records of faults that are over by
        now, except for the faults of engines."""
        # The job has started every process anew. So at its first commit, all faults of earlier jobs
        # count as recovered.
        if not self._trained:
            for record in self._records:
                if record.number <= self._earlier:
                    record.down.clear()
        self._trained = True
        self._step = event.step
        self._snapshot_step = None
        self._joins = {n: r for n, r in self._joins.items() if r.down or r.role == "engine"}
        self._lasting = {k: r for k, r in self._lasting.items() if r.down or r.step >= event.step}
