"""The event log: every state change of a run is one line of `events.jsonl`.

Any process on the supervisor's host may append. A line is a single `write` to an O_APPEND
descriptor, so lines of different processes never interleave. The supervisor appends the events of
other nodes, on its own clocks. A long log continues in parts (parts.py).
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Protocol

import msgspec

from torchtitan_rl_ft.base.events import json_text
from torchtitan_rl_ft.base.events.jsonl import log_blocks
from torchtitan_rl_ft.base.events.parts import Appender

_LINE_START = b'{"wall_s":'


class Kind(StrEnum):
    """What happened. The struct of the same name in `types.py` documents each kind."""

    RUN = "run"
    SPAWN = "spawn"
    READY = "ready"
    EXIT = "exit"
    RESTART = "restart"
    ESCALATE = "escalate"
    PARK = "park"
    SCALE = "scale"
    TRANSITION = "transition"
    ANOMALY = "anomaly"
    FAULT = "fault"
    STALL = "stall"
    PHASE = "phase"
    ISSUE = "issue"
    PARTIAL = "partial"
    ACCEPT = "accept"
    DROP = "drop"
    UNSCORED = "unscored"
    SEAL = "seal"
    QUORUM = "quorum"
    HEAL = "heal"
    BEGIN = "begin"
    REFUSE = "refuse"
    COMMIT = "commit"
    CONFIRM = "confirm"
    SUPERSEDE = "supersede"
    DISCARD = "discard"
    PUBLISH = "publish"
    LEND = "lend"
    MEMORY = "memory"
    PROMOTE = "promote"
    FETCH = "fetch"
    INSTALL = "install"
    MOVE = "move"
    CHECKPOINT = "checkpoint"
    MIRROR = "mirror"
    RESTORE = "restore"
    MEMORY_SNAPSHOT = "memory_snapshot"
    DUMP = "dump"
    EVAL = "eval"
    SESSION = "session"
    STOP = "stop"
    NOTE = "note"
    WARN = "warn"
    CHAOS = "chaos"


GROUP_DETAILS = frozenset({Kind.ISSUE, Kind.PARTIAL, Kind.MOVE, Kind.ACCEPT, Kind.SEAL})
DETAILS = frozenset(
    {Kind.PHASE, Kind.QUORUM, Kind.BEGIN, Kind.CONFIRM, Kind.MEMORY, Kind.FETCH, Kind.INSTALL}
)
"""Their volume grows with the size of a job, so a long log keeps them only for recent steps."""

DETAIL_DROPS = ("filtered", "too_long", "too_old")

UPDATING = frozenset({"serving", "stale", "installing", "paused"})
"""The states that a healthy engine passes through for each new version."""

RECOVERY = frozenset(
    {Kind.SPAWN, Kind.RESTART, Kind.PROMOTE, Kind.FAULT, Kind.REFUSE, Kind.HEAL, Kind.TRANSITION}
)
RECOVERY_DETAILS = 32
"""So many details of a process last after its start or an event of RECOVERY. They end outages."""


@dataclass(frozen=True, kw_only=True)
class Event:
    """One line of the log. `wall_s` is Unix time. Use `mono_s` for durations: it is the monotonic
    clock, which all processes of a host share."""

    wall_s: float
    mono_s: float
    run: str
    role: str  # supervisor, lighthouse, serving, rollout, trainer, inspector, chaos
    name: str  # the process: "trainer-1", "serving", ...
    attempt: int
    pid: int
    kind: Kind
    phase: str | None = None
    cause: str | None = None
    step: int | None = None
    version: int | None = None
    node: str | None = None  # where `pid` ran, if not on the supervisor's host
    data: dict[str, Any] = field(default_factory=dict)

    def to_json(self) -> dict[str, Any]:
        return {k: v for k, v in vars(self).items() if v is not None and v != {}}

    def to_line(self) -> bytes:
        return json.dumps(self.to_json(), separators=(",", ":"), default=asdict).encode() + b"\n"


class EventSink(Protocol):
    """Where code reports its state changes: an `EventLog` or an `EventList`."""

    def emit(
        self,
        kind: Kind,
        *,
        phase: str | None = None,
        cause: str | None = None,
        step: int | None = None,
        version: int | None = None,
        **data: Any,
    ) -> None: ...


class Listener(Protocol):
    """Receives every event of a process. `take` runs inside `emit` and must not block."""

    def take(self, item: Event) -> None: ...

    def close(self) -> None: ...


class EventLog:
    """Appends the events of one process to `events.jsonl`."""

    def __init__(self, path: Path, *, run: str, role: str, name: str, attempt: int = 1) -> None:
        self._file = Appender(path)
        self._details: Counter[str] = Counter()  # by process, since its last event of RECOVERY
        self._run, self._role, self._name, self._start_number = run, role, name, attempt
        self._listeners: list[Listener] = []

    def listen(self, listener: Listener) -> None:
        """Pass all later events to `listener`, even if the disk is full. `close` closes it."""
        self._listeners.append(listener)

    def move(self, path: Path, run: str) -> None:
        """Switch to the log of another run."""
        old, self._file, self._run = self._file, Appender(path), run
        self._details.clear()
        old.close()

    def emit(
        self,
        kind: Kind,
        *,
        phase: str | None = None,
        cause: str | None = None,
        step: int | None = None,
        version: int | None = None,
        **data: Any,
    ) -> None:
        event = Event(
            wall_s=time.time(),
            mono_s=time.monotonic(),
            run=self._run,
            role=self._role,
            name=self._name,
            attempt=self._start_number,
            pid=os.getpid(),
            kind=kind,
            phase=phase,
            cause=cause,
            step=step,
            version=version,
            data=data,
        )
        for listener in self._listeners:
            listener.take(event)
        self.append(event)

    def append(self, event: Event) -> None:
        """Write an event without telling the listeners. Raises an OSError that names the file."""
        self._file.append(event.to_line(), self._lasts(event))

    def _lasts(self, event: Event) -> bool:
        kind, data = event.kind, event.data
        if kind in GROUP_DETAILS or data.get("drop_kind") in DETAIL_DROPS:
            return False
        subject = str(data.get("subject", event.name))
        if kind in DETAILS or (kind == Kind.TRANSITION and data.get("new") in UPDATING):
            self._details[subject] += 1
            return self._details[subject] <= RECOVERY_DETAILS
        if kind in RECOVERY:
            del self._details[subject]
        return True

    def close(self) -> None:
        for listener in self._listeners:
            listener.close()
        self._file.close()

    @property
    def path(self) -> Path:
        return self._file.log

    @property
    def about(self) -> dict[str, Any]:
        """The fields that all events of this process share."""
        return {
            "run": self._run,
            "role": self._role,
            "name": self._name,
            "attempt": self._start_number,
        }


class EventList:
    """An EventSink that keeps events in memory."""

    def __init__(self) -> None:
        self.events: list[dict[str, Any]] = []

    def emit(self, kind: Kind, **fields: Any) -> None:
        self.events.append({"kind": kind, **fields})


def warn(events: EventSink, cause: str, **data: Any) -> None:
    """Emit a warning, unless the disk is full. For code whose failure must not end the job."""
    with contextlib.suppress(OSError):
        events.emit(Kind.WARN, cause=cause, **data)


def first_line(cause: object) -> str:
    """The first line of `cause`, safe to print. Causes can come from users' code, so control
    characters become question marks."""
    lines = str(cause or "").strip().splitlines()
    text = " ".join(lines[0].split()) if lines else ""
    return text if text.isprintable() else "".join(c if c.isprintable() else "?" for c in text)


def read_events(
    path: Path, on_unread: Callable[[bytes], None] = lambda line: None
) -> Iterator[Event]:
    """Yield the events of a log in file order, up to its last complete line.

    Args:
        path: The run folder's `events.jsonl`.
        on_unread: Gets the lines that a full disk truncated, or that this version cannot read.
    """
    os.stat(path)  # a missing file is an error
    for block, _ in log_blocks(Path(path)):
        for line in io.BytesIO(block):
            event = parse_event(line)
            if event is not None:
                yield event
            else:
                on_unread(line)


def parse_event(line: bytes) -> Event | None:
    """The event in a line, or None. After a truncated write the next event shares its line."""
    for start in (0, max(0, line.rfind(_LINE_START))):
        with contextlib.suppress(ValueError):
            return msgspec.convert(json_text.parse(line[start:]), Event)
    return None


def read_event(line: bytes) -> dict[str, Any] | None:
    """Like `parse_event`, as a dictionary of the fields that the line has."""
    event = parse_event(line)
    return None if event is None else event.to_json()
