"""The interface between supervised processes and the hosts that run them.

A launcher starts and kills processes. It never restarts one: `SupervisedProcess` decides that.
Methods that need an answer from another host are coroutines.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from signal import Signals
from typing import Protocol

from torchtitan_rl_ft.run_folder import ProcessId


@dataclass(frozen=True)
class ProcessSpec:
    """How to start one process."""

    argv: Sequence[str]
    env: Mapping[str, str]
    log: Path
    """Receives stdout and stderr, in append mode."""

    outlives_parent: bool = False
    """Keep the process running when its starter dies or its place is released."""

    held: bool = False
    """Run the program only after `Process.resume`, so that the starter can record it first."""


@dataclass(frozen=True)
class Inspection:
    """What a process holds on its host."""

    members: frozenset[ProcessId]
    """The living processes among itself and all descendants that it was seen to have."""

    shared_memory: frozenset[Path]
    """The named IPC segments that the members map."""


class Place(Protocol):
    """A reservation on one host, in which processes can be started."""

    address: str
    """The IP address on which servers in this place listen."""

    async def free_ports(self, count: int) -> list[int]:
        """Return distinct ports that are free on the host at this moment."""
        ...


class Process(Protocol):
    """One operating-system process, together with the processes that it starts."""

    id: ProcessId
    log: Path
    started_mono_s: float
    adopted: bool
    """Whether it came from `ProcessLauncher.find`. Its return code is then unknown."""

    @property
    def ended(self) -> bool: ...

    @property
    def returncode(self) -> int | None:
        """Negative for a signal. None while the process runs, or if the code is unknown."""
        ...

    async def wait(self) -> int | None:
        """Wait for the exit and return `returncode`. Several callers may wait at once."""
        ...

    def resume(self) -> None:
        """Let a `held` process run its program. Does nothing for any other process."""
        ...

    def signal(self, signum: Signals) -> None:
        """Signal the process but not its descendants. Does nothing after its exit."""
        ...

    async def inspect(self) -> Inspection:
        """Call this periodically: `end` finds an orphan that has left the Unix session only if
        an inspection has seen it."""
        ...

    async def end(self, timeout_s: float) -> list[ProcessId]:
        """Kill the process and all that it has started, even if it has exited itself. Returns
        the processes that are still alive after `timeout_s`."""
        ...


class ProcessLauncher(Protocol):
    """Reserves places and starts processes in them."""

    async def reserve(self, count: int = 1) -> list[Place]:
        """Reserve `count` places, all or none."""
        ...

    async def release(self, places: Iterable[Place]) -> None:
        """Give up `places` and end their processes, except those that outlive their parent."""
        ...

    async def start(self, place: Place, spec: ProcessSpec) -> Process:
        """Raises OSError. If the program is missing, the process exits with code 1 instead."""
        ...

    async def find(
        self, target: ProcessId, log: Path, members: Iterable[ProcessId] = ()
    ) -> Process:
        """Adopt a process from what its starter recorded. It may have exited since."""
        ...
