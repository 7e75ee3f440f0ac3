"""Processes that SIGKILL cannot end. A failed GPU leaves them waiting in its driver.

Such a process runs no more code, but it keeps its GPUs, locks and ports, perhaps until the host
restarts. The job continues without it, and starts nothing that needs what it holds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torchtitan_rl_ft.run_folder import ProcessId


def named(gpus: Sequence[str]) -> str:
    """For example "GPU 3" or "GPUs 0, 1"."""
    return f"GPU{'s' * (len(gpus) > 1)} {', '.join(gpus)}"


@dataclass(frozen=True)
class Stuck:
    """The processes that one incarnation of a role has left on one host."""

    processes: Sequence[ProcessId]
    gpus: Sequence[str] = ()
    node: str = ""  # empty for this host

    @property
    def lasts(self) -> bool:
        """Whether one of them still exists. Valid on their host only."""
        return any(target.alive() for target in self.processes)

    def __str__(self) -> str:
        pids = ", ".join(str(target.pid) for target in self.processes)
        text = f"SIGKILL does not end process {pids}" + f" on node {self.node}" * bool(self.node)
        if not self.gpus:
            return f"{text}, which waits in a driver or a file system: see `dmesg`"
        return f"{text}, which holds {named(self.gpus)}: look for a failed GPU in `dmesg`"
