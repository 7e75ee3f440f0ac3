"""The run's record of what its parts and nodes have got wrong.

The ledger, the supervisor, serving and `torchtitan nodes` append to one file in the run folder, so
a count outlasts each of them. `repeats` is the rule for all counts.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from torchtitan_rl_ft.base.files import read_if_exists
from torchtitan_rl_ft.base.liveness.thresholds import DAY_S

FILE = "nodes.jsonl"

NodeKind = Literal["fault", "wrong", "slow", "fast", "unhealthy", "healthy", "cleared"]
PartKind = Literal[
    "error",  # a wrong result
    "settled",  # a verdict has dealt with the errors so far
    "replaced",  # the process has ended for wrong results, which settles them too
    "opinion",  # an absurd gradient that no peer could check
]


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    node: str  # a host name, which outlasts a restart of Ray; empty if it does not matter
    kind: Literal[NodeKind, PartKind]
    wall_s: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    part: str = ""
    cause: str = ""
    among: int = 1  # for a fault: the number of nodes that ran parts of the same kind
    incident: str = ""  # equal in all reports of one incident
    batch: str = ""  # for an opinion: the batch's digest, and the gradient's norm
    norm: float = 0.0


def repeats(entries: Iterable[Entry], at_s: float) -> int:
    """The number of incidents among `entries` in the day before `at_s`."""
    return len({e.incident or e for e in entries if at_s - e.wall_s < DAY_S})


class ErrorRecord:
    """Without a run `folder`, it lives in memory. Any thread may call `sync`."""

    def __init__(self, folder: Path | None) -> None:
        self.path = folder / FILE if folder else None
        self.unreadable = 0
        self._stored: list[Entry] = []
        self._unwritten: list[Entry] = []
        self._data = b""
        self._lock = threading.RLock()

    @property
    def entries(self) -> list[Entry]:
        """In the order in which they were written, as of the last `sync`."""
        return [*self._stored, *self._unwritten]

    def add(self, entry: Entry) -> None:
        self._unwritten.append(entry)

    def count(self, like: Entry) -> int:
        """How often this has lately happened to this part on this node."""
        found: list[Entry] = []
        for e in self.entries:
            settles = e.part == like.part and e.kind in ("settled", "replaced")
            cleared = e.kind == "cleared" and e.node in ("", like.node)  # "": the whole record
            if (e.node, e.part, e.kind) == (like.node, like.part, like.kind):
                found.append(e)
            elif cleared or (like.kind == "error" and settles):
                found.clear()
        return repeats(found, time.time())

    def sync(self) -> None:
        """Store new entries, and read those of others. Raises OSError; the new entries then count
        all the same, and the next call stores them."""
        with self._lock:
            self._exchange()

    def _exchange(self) -> None:
        if self.path is None:
            return
        data = read_if_exists(self.path) or b""
        new = list(self._unwritten)
        if new:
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
