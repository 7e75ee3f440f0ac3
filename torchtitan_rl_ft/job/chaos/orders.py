"""Files that order a trainer or an engine to compute wrongly or slowly (in_roles.py).

An order names a part, not a process, so that it can reach a replacement too. The first process
that it strikes records that, and the span of the fault counts from there.
"""

from __future__ import annotations

import uuid
from pathlib import Path

import msgspec

from torchtitan_rl_ft.base.files import write_atomic, write_once
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.job.chaos.plan import BATCH, Fault, Span


class Position(msgspec.Struct, frozen=True):
    """Where a computation takes place."""

    process: ProcessId
    step: int
    batch: int  # a trainer's batch id; for an engine, the number of batches sealed so far
    wall_s: float


def lasts(fault: Fault, first: Position, now: Position) -> bool:
    """Whether a fault that has struck at `first` strikes again `now`."""
    if fault.target == BATCH:
        return now.batch == first.batch
    if fault.span is Span.ONCE:  # an engine's one pass is only one token
        same = (now.process, now.batch) == (first.process, first.batch)
        return same and fault.target.startswith("engine-")
    if fault.span is Span.PROCESS:
        return now.process == first.process
    if fault.steps:
        return now.step < first.step + fault.steps
    return fault.duration_s is None or now.wall_s < first.wall_s + fault.duration_s


class Orders:
    """The orders of one run. Methods that write raise OSError."""

    def __init__(self, folder: RunFolder) -> None:
        self._open, self._struck = (folder.path / "chaos" / name for name in ("orders", "struck"))

    def place(self, fault: Fault, name: str = "") -> str:
        """Open an order, and return its name. Under an earlier order's name, it continues that
        fault."""
        name = name or uuid.uuid4().hex
        for folder in (self._struck, self._open):
            folder.mkdir(parents=True, exist_ok=True)
        write_atomic(self._file(name), msgspec.json.encode(fault))
        return name

    def withdraw(self, name: str) -> None:
        self._file(name).unlink(missing_ok=True)

    def read(self) -> dict[str, Fault]:
        """Return the open orders by name."""
        found = {}
        for file in sorted(self._open.glob("[!.]*.json")):
            try:
                found[file.stem] = msgspec.json.decode(file.read_bytes(), type=Fault)
            except FileNotFoundError:  # just withdrawn
                continue
        return found

    def first_strike(self, name: str) -> Position | None:
        """Return where an order first struck, or None if it has not yet."""
        try:
            return msgspec.json.decode((self._struck / name).read_bytes(), type=Position)
        except FileNotFoundError:
            return None

    def claim(self, name: str, now: Position) -> bool:
        """Record the first strike, unless another process was faster."""
        return write_once(self._struck / name, msgspec.json.encode(now))

    def _file(self, name: str) -> Path:
        return self._open / f"{name}.json"
