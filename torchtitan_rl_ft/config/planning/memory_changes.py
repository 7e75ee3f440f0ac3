"""The settings that a run has changed for lack of memory, in `memory/` of its folder, and how
long it keeps them."""

from __future__ import annotations

import contextlib
import hashlib
import json

import msgspec

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.storage.pause import patiently

FOLDER = "memory"

PAYBACK = 100
"""After a failed try, a job works this many times as long as that has cost, before the next."""

MAX_DOUBLINGS = 3
LONGEST_LOSS_S = 1800.0


def hold_s(cost_s: float, failed_tries: int) -> float:
    """The time until the next try of an earlier setting. It doubles with each failure in a row."""
    return PAYBACK * cost_s * 2 ** min(max(failed_tries - 1, 0), MAX_DOUBLINGS)


def lost_since(then_s: float, now_s: float) -> float:
    """Between two readings of the wall clock, the job may have stopped, or changed its host."""
    return min(max(now_s - then_s, 0.0), LONGEST_LOSS_S)


class MemoryChanges[T]:
    """The records that were made under equal `conditions`: the devices, and the user's settings.
    Each writer has its own file, so none needs a lock. Methods raise OSError."""

    def __init__(self, run: RunFolder, kind: type[T], conditions: object, part: str = "") -> None:
        self.folder, self._kind = run.path / FOLDER / part, kind
        text = json.dumps(conditions, sort_keys=True, default=str)
        self._suffix = f".{hashlib.sha256(text.encode()).hexdigest()[:12]}.json"

    def read(self) -> list[T]:
        found = []
        for path in patiently(self.folder, lambda: glob(self.folder, f"*{self._suffix}")):
            with contextlib.suppress(msgspec.DecodeError):  # the job finds the change again
                found.append(msgspec.json.decode(read_if_exists(path) or b"", type=self._kind))
        return found

    def write(self, writer: str, record: T) -> None:
        write_atomic(self.folder / f"{writer}{self._suffix}", msgspec.json.encode(record))


def must_offload(run: RunFolder) -> MemoryChanges[bool]:
    """Has a record once a trainer of the run has not fitted beside a resident engine."""
    return MemoryChanges(run, bool, None, "offload")
