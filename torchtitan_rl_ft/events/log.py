"""The event log: every state change of a run is one line of `events.jsonl`.

Any process on the supervisor's host may append. A line is a single `write` to an O_APPEND
descriptor, so lines of different processes never interleave. The supervisor appends the events of
other nodes, on its own clocks.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Protocol

import msgspec

from torchtitan_rl_ft.events import json_text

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
    PHASE = "phase"
    ISSUE = "issue"
    PARTIAL = "partial"
    ACCEPT = "accept"
    DROP = "drop"
    SEAL = "seal"
    QUORUM = "quorum"
    HEAL = "heal"
    BEGIN = "begin"
    REFUSE = "refuse"
    COMMIT = "commit"
    CONFIRM = "confirm"
    SUPERSEDE = "supersede"
    PUBLISH = "publish"
    LEND = "lend"
    MEMORY = "memory"
    PROMOTE = "promote"
    FETCH = "fetch"
    INSTALL = "install"
    MOVE = "move"
    CHECKPOINT = "checkpoint"
    RESTORE = "restore"
    DUMP = "dump"
    EVAL = "eval"
    SESSION = "session"
    STOP = "stop"
    WARN = "warn"
    CHAOS = "chaos"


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
        self._path = path
        self._fd = _open(path)
        self._run, self._role, self._name, self._attempt = run, role, name, attempt
        self._listeners: list[Listener] = []

    def listen(self, listener: Listener) -> None:
        """Pass all later events to `listener`, even if the disk is full. `close` closes it."""
        self._listeners.append(listener)

    def move(self, path: Path, run: str) -> None:
        """Switch to the log of another run."""
        fd = _open(path)
        os.close(self._fd)
        self._path, self._fd, self._run = path, fd, run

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
            attempt=self._attempt,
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
        line = event.to_line()
        try:
            written = os.write(self._fd, line)
        except OSError as e:
            raise OSError(e.errno, e.strerror, str(self._path)) from None
        if written != len(line):  # the disk has just become full
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._path))

    def close(self) -> None:
        for listener in self._listeners:
            listener.close()
        os.close(self._fd)

    @property
    def path(self) -> Path:
        return self._path

    @property
    def about(self) -> dict[str, Any]:
        """The fields that all events of this process share."""
        return {
            "run": self._run,
            "role": self._role,
            "name": self._name,
            "attempt": self._attempt,
        }


def _open(path: Path) -> int:
    path.parent.mkdir(parents=True, exist_ok=True)
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644)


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
    """Yield the events of a file in file order, up to its last complete line.

    Lines that a full disk truncated, or that this version cannot read, go to `on_unread`.
    """
    with open(path, "rb") as f:
        for line in f:
            if not line.endswith(b"\n"):
                return
            if (event := parse_event(line)) is not None:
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
