"""What has gone wrong on each node of a run, and which nodes the run avoids for it.

The supervisor, serving and `torchtitan nodes` append to one file in the run folder. A node is known
by its host name, which outlasts a restart of Ray.
"""

from __future__ import annotations

import bisect
import contextlib
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Annotated, Literal, NamedTuple

import msgspec

from torchtitan_rl_ft.events.processes import role_of
from torchtitan_rl_ft.files import read_if_exists
from torchtitan_rl_ft.run_folder import RunFolder

FILE = "nodes.jsonl"

FAILING_AFTER = 3
DAY_S = 86400.0
MEMORY_S = 7 * DAY_S
"""Older entries no longer count, except wrong results."""

AT_ONCE_S = 15.0

EntryKind = Literal["fault", "wrong", "slow", "fast", "unhealthy", "healthy", "cleared"]


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    node: str
    kind: EntryKind
    wall_s: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    part: str = ""
    cause: str = ""
    among: int = 1
    """For a fault: the number of nodes that ran parts of the same kind."""


class Severity(IntEnum):
    NONE = 0
    SLOW = 1
    FAILING = 2
    UNHEALTHY = 3
    WRONG = 4


class Standing(NamedTuple):
    """Why a node is avoided. A lesser standing is the better one."""

    severity: Severity = Severity.NONE
    times: int = 0
    since_s: float = 0.0
    reason: str = ""


def avoided_nodes(entries: Iterable[Entry], now_s: float) -> dict[str, Standing]:
    """`entries` are in the order in which they were written."""
    recent = [e for e in entries if e.kind in ("wrong", "cleared") or now_s - e.wall_s < MEMORY_S]
    common, by_node = set(_common_faults(recent)), defaultdict[str, list[Entry]](list)
    for entry in recent:
        own = by_node[entry.node]
        if entry.kind == "cleared":
            own.clear()
        elif entry.kind == "fast":
            own[:] = [e for e in own if (e.kind, e.part) != ("slow", entry.part)]
        elif entry.kind == "healthy":
            own[:] = [e for e in own if e.kind != "unhealthy"]
        elif entry not in common:
            own.append(entry)
    return {node: max(found) for node, own in by_node.items() if (found := [*_standings(own)])}


def _common_faults(entries: Sequence[Entry]) -> Iterator[Entry]:
    """The faults that struck several parts of one kind at once, on most of their nodes."""
    faults = sorted((e for e in entries if e.kind == "fault"), key=lambda e: e.wall_s)
    times_s, roles = [e.wall_s for e in faults], {e.part: role_of(e.part) for e in faults}
    for fault in faults:
        first, last = (bisect.bisect(times_s, fault.wall_s + s) for s in (-AT_ONCE_S, AT_ONCE_S))
        near = [e for e in faults[first:last] if roles[e.part] == roles[fault.part]]
        nodes, parts = {e.node for e in near}, {e.part for e in near}
        if len(parts) > 1 and len(nodes) > max(1, fault.among / 2):
            yield fault


def _standings(entries: Sequence[Entry]) -> Iterator[Standing]:
    faults: list[Entry] = []  # one for all parts that failed together
    for e in entries:
        if e.kind != "fault":
            yield Standing(Severity[e.kind.upper()], 0, e.wall_s, f"{e.part}: {e.cause}")
        elif not faults or e.part == faults[-1].part or e.wall_s - faults[-1].wall_s > AT_ONCE_S:
            faults.append(e)
    for first, last in zip(faults, faults[FAILING_AFTER - 1 :], strict=False):
        if last.wall_s - first.wall_s < DAY_S:
            reason = f"{len(faults)} faults, the last of {faults[-1].part}: {faults[-1].cause}"
            yield Standing(Severity.FAILING, len(faults) // FAILING_AFTER, last.wall_s, reason)
            return


class NodeRecord:
    """Without a `folder`, it lives in memory. Any thread may call `sync`."""

    def __init__(self, folder: RunFolder | None = None) -> None:
        self.path = folder.path / FILE if folder else None
        self.avoided: dict[str, Standing] = {}
        """As of the last `sync`."""
        self.unreadable = 0
        self._stored: list[Entry] = []
        self._unwritten: list[Entry] = []
        self._data, self._judged = b"", object()
        self._lock = threading.Lock()

    @classmethod
    def read(cls, folder: RunFolder) -> NodeRecord:
        """Raises OSError."""
        (record := cls(folder)).sync()
        return record

    def add(self, entry: Entry) -> None:
        self._unwritten.append(entry)

    def sync(self) -> None:
        """Store new entries, and read those of others. Raises OSError; the new entries then count
        all the same, and the next call stores them."""
        with self._lock:
            try:
                self._exchange()
            finally:
                state = self._data, len(self._unwritten), time.time() // 3600
                if state != self._judged:
                    self.avoided = avoided_nodes([*self._stored, *self._unwritten], time.time())
                    self._judged = state

    def _exchange(self) -> None:
        if self.path is None:
            return
        data = read_if_exists(self.path) or b""
        if new := list(self._unwritten):
            torn = bool(data) and not data.endswith(b"\n")
            lines = b"\n" * torn + msgspec.json.Encoder().encode_lines(new)
            with self.path.open("ab") as file:
                file.write(lines)
            data += lines
            del self._unwritten[: len(new)]
        if data != self._data:
            rows = dict.fromkeys(filter(bytes.strip, data.splitlines()))  # a write may be repeated
            self._data, self._stored = data, []
            for row in rows:
                with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
                    self._stored.append(msgspec.json.decode(row.decode("utf-8-sig"), type=Entry))
            self.unreadable = len(rows) - len(self._stored)


def avoidance(node: str, standing: Standing) -> str:
    return f"node {node} is avoided while others have room ({standing.reason})"
