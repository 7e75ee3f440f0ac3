"""Which nodes a run avoids, for what its record (base/liveness/error_record.py) says about them."""

from __future__ import annotations

import bisect
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple, get_args

from torchtitan_rl_ft.base.events.processes import role_of
from torchtitan_rl_ft.base.liveness.error_record import Entry, ErrorRecord, NodeKind, repeats
from torchtitan_rl_ft.base.liveness.thresholds import AT_ONCE_S, MAX_ERRORS, NODE_MEMORY_S
from torchtitan_rl_ft.base.run_folder import RunFolder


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
    entries = [e for e in entries if e.kind in get_args(NodeKind)]
    recent = [
        e for e in entries if e.kind in ("wrong", "cleared") or now_s - e.wall_s < NODE_MEMORY_S
    ]
    common, by_node = set(_common_faults(recent)), defaultdict[str, list[Entry]](list)
    for entry in recent:
        own = by_node[entry.node]
        if entry.kind == "cleared" and not entry.node:
            by_node.clear()
        elif entry.kind == "cleared":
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
    for n, last in enumerate(faults, 1):
        if repeats(faults[:n], last.wall_s) >= MAX_ERRORS:
            reason = f"{len(faults)} faults, the last of {faults[-1].part}: {faults[-1].cause}"
            yield Standing(Severity.FAILING, len(faults) // MAX_ERRORS, last.wall_s, reason)
            return


class NodeRecord(ErrorRecord):
    def __init__(self, folder: RunFolder | None = None) -> None:
        super().__init__(folder.path if folder else None)
        self.avoided: dict[str, Standing] = {}
        """As of the last `sync`."""
        self._judged = object()

    @classmethod
    def read(cls, folder: RunFolder) -> NodeRecord:
        """Raises OSError."""
        record = cls(folder)
        record.sync()
        return record

    def sync(self) -> None:
        with self._lock:
            try:
                super().sync()
            finally:
                state = self._data, len(self._unwritten), time.time() // 3600
                if state != self._judged:
                    self.avoided = avoided_nodes(self.entries, time.time())
                    self._judged = state


def avoidance(node: str, standing: Standing) -> str:
    return f"node {node} is avoided while others have room ({standing.reason})"
