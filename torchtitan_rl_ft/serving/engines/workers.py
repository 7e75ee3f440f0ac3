"""What /proc says about an SGLang server and its workers. `Place.call` runs these functions on the
server's host."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.base.host import footprint, process
from torchtitan_rl_ft.base.run_folder import ProcessId

WORKER_PREFIX = "sglang::"
"""The prefix of the process titles of SGLang's schedulers and detokenizers."""


@dataclass(frozen=True)
class WorkerGone:
    """An SGLang worker process has exited while the server process is up."""

    title: str
    pid: int
    returncode: int | None

    def __str__(self) -> str:
        how = f"{self.title} (pid {self.pid}) ended"
        if self.returncode is not None:
            how += f" ({process.describe(self.returncode)})"
        return f"{how}, the server process is up"


def titles(server: ProcessId) -> dict[ProcessId, str]:
    """The first word of the title of each living descendant."""
    return {p: process.command_line(p.pid).partition(" ")[0] for p in process.descendants(server)}


def builds(server: ProcessId) -> set[str]:
    """The libraries of kernels that its descendants are compiling."""
    found = set()
    for each, title in titles(server).items():
        if os.path.basename(title) == "ninja":
            with contextlib.suppress(OSError):  # it has just ended
                found.add(_library(Path(os.readlink(f"/proc/{each.pid}/cwd"))))
    return found


def _library(folder: Path) -> str:
    """SGLang builds in LIBRARY/KEY/.staging-ID, and FlashInfer in LIBRARY."""
    return folder.parent.parent.name if folder.name.startswith(".staging-") else folder.name


async def exit_of(server: ProcessId, worker: ProcessId, title: str) -> WorkerGone | None:
    """Wait until `worker` exits. Returns None if its server has exited too."""
    returncode = await process.wait_exit(worker)
    return WorkerGone(title, worker.pid, returncode) if process.can_run(server) else None


def listens(server: ProcessId, port: int) -> bool:
    return any(footprint.listens(p, port) for p in (server, *process.descendants(server)))
