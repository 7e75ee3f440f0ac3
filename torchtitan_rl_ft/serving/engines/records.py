"""Stores each engine's processes and files, so that a later serving role can adopt or kill it.

This module uses only the standard library, because the session's reaper imports it.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import shutil
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.base.session_folder import SessionUnreadable


class MemoryState(StrEnum):
    """The state of a colocated engine's memory."""

    HELD = "held"
    RELEASING = "releasing"  # the release was requested, and its result is unknown
    RELEASED = "released"


class RecordsCorrupt(SessionUnreadable):
    """The file of records cannot be read; engines that it names may be running."""


@dataclass(frozen=True)
class ProcessRecord:
    id: ProcessId
    log: Path
    node: str = ""
    place: str = ""
    """Both are empty on this host. Otherwise `id` means nothing here."""


@dataclass(frozen=True)
class EngineRecord:
    """One engine. `processes` has one entry per node, the main one first. `fingerprint` is the hash
    of its command line. `members` (every process that it was seen to have), `scratch` and
    `shared_memory` cover this host only: a place on another node keeps track of its own."""

    slot: int
    url: str
    fingerprint: str
    processes: tuple[ProcessRecord, ...]
    members: frozenset[ProcessId]
    scratch: Path | None
    shared_memory: frozenset[Path]
    group: str = "policy"
    bootstrap_port: int | None = None
    duty: str = "active"
    """Its `EngineRole`, under the stored name."""
    up: bool = False
    """It has finished starting."""

    memory: MemoryState = MemoryState.HELD
    admin_key: str = field(default="", repr=False)
    """The key of its admin routes."""

    api_key: str = field(default="", repr=False)
    """The key of its other routes."""

    @property
    def main(self) -> ProcessId:
        return self.processes[0].id

    @property
    def node(self) -> str:
        return self.processes[0].node

    @property
    def alive(self) -> bool:
        """Whether all of its server processes are alive on this host."""
        return not self.node and all(p.id.alive() for p in self.processes)

    @cached_property
    def text(self) -> str:
        """Cached, because the file is rewritten for each engine that starts or ends."""
        return json.dumps(self.to_json())

    def to_json(self) -> dict[str, Any]:
        return {
            "slot": self.slot,
            "group": self.group,
            "duty": self.duty,
            "node": self.node,
            "pid": self.main.pid,
            "start_time": self.main.start_time,
            "url": self.url,
            "log": str(self.processes[0].log),
            "fingerprint": self.fingerprint,
            "processes": [
                {"pid": p.id.pid, "start_time": p.id.start_time, "log": str(p.log)}
                | {"node": p.node, "place": p.place}
                for p in self.processes
            ],
            "members": [[m.pid, m.start_time] for m in sorted(self.members, key=lambda p: p.pid)],
            "scratch": str(self.scratch) if self.scratch else None,
            "shared_memory": sorted(map(str, self.shared_memory)),
            "bootstrap_port": self.bootstrap_port,
            "up": self.up,
            "memory": str(self.memory),
            "admin_key": self.admin_key,
            "api_key": self.api_key,
        }

    @classmethod
    def from_json(cls, given: dict[str, Any]) -> EngineRecord:
        """Raises KeyError, TypeError, ValueError."""
        return cls(
            slot=int(given["slot"]),
            url=str(given["url"]),
            fingerprint=str(given["fingerprint"]),
            processes=tuple(
                ProcessRecord(
                    ProcessId(p["pid"], p["start_time"]),
                    Path(p["log"]),
                    p.get("node", ""),
                    p.get("place", ""),
                )
                for p in given["processes"]
            ),
            members=frozenset(ProcessId(pid, start_time) for pid, start_time in given["members"]),
            scratch=Path(given["scratch"]) if given["scratch"] else None,
            shared_memory=frozenset(map(Path, given["shared_memory"])),
            group=str(given["group"]),
            bootstrap_port=given["bootstrap_port"],
            duty=str(given["duty"]),
            # These are optional, because `torchtitan stop` must end the engines of any session.
            up=bool(given.get("up", False)),
            memory=MemoryState(given.get("memory", MemoryState.HELD)),
            admin_key=str(given.get("admin_key", "")),
            api_key=str(given.get("api_key", "")),
        )


class EngineRecords:
    """The file, with mode 0600. Writes block until they are durable, so call them in a thread."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.api_key = secrets.token_urlsafe(24)
        """The key of new engines."""
        self._records: dict[int, EngineRecord] = {}
        self._lock = threading.Lock()

    def read(self) -> list[EngineRecord]:
        """The records of an earlier serving role. Raises RecordsCorrupt."""
        content = read_if_exists(self.path)
        if content is None:
            return []
        try:
            given = json.loads(content)
            return [EngineRecord.from_json(r) for r in given.values()]
        except (ValueError, KeyError, TypeError, AttributeError) as e:
            raise RecordsCorrupt(
                f"{self.path} cannot be read ({type(e).__name__}: {e}): end the engines of this "
                "run that are still there and remove the file"
            ) from e

    def keep(self, records: Iterable[EngineRecord]) -> None:
        """Replace all records with `records`, and take over their API key."""
        with self._lock:
            self._records = {r.slot: r for r in records}
            keys = (r.api_key for r in self._records.values() if r.api_key)
            self.api_key = next(keys, self.api_key)
            self._write()

    def put(self, record: EngineRecord) -> None:
        with self._lock:
            if self._records.get(record.slot) != record:
                self._records[record.slot] = record
                self._write()

    def remove(self, slot: int) -> None:
        with self._lock:
            if self._records.pop(slot, None) is not None:
                self._write()

    def _write(self) -> None:
        lines = (f'"{slot}": {r.text}' for slot, r in sorted(self._records.items()))
        write_atomic(self.path, ("{" + ",\n".join(lines) + "}").encode())


async def end_recorded(record: EngineRecord, deadline_mono_s: float) -> list[int]:
    """Kill an engine that an earlier serving role left, and remove its files. Returns the pids that
    were alive. A process must match the recorded pid *and* start time. An engine on another
    node is left alone: it ends with its places."""
    if record.node:
        return []
    roots = [p.id for p in record.processes]
    ended = [m.pid for m in {*roots, *record.members} if m.alive()]
    await process.kill_sessions(roots, deadline_mono_s, record.members)
    await asyncio.to_thread(remove_files, record.scratch, record.shared_memory)
    return ended


def remove_files(scratch: Path | None, shared_memory: Iterable[Path]) -> None:
    if scratch is not None:
        shutil.rmtree(scratch, ignore_errors=True)
    for path in shared_memory:
        path.unlink(missing_ok=True)
