"""What /proc says about an SGLang server and its workers. `Place.call` runs these functions on the
server's host."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path

import psutil

from torchtitan_rl_ft.host import footprint, process
from torchtitan_rl_ft.run_folder import ProcessId

WORKER_PREFIX = "sglang::"
"""The prefix of the process titles of SGLang's schedulers and detokenizers."""

SCHEDULER_PREFIX = WORKER_PREFIX + "scheduler"
DETOKENIZER_PREFIX = WORKER_PREFIX + "detokenizer"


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


@dataclass(frozen=True)
class Activity:
    scheduler_s: list[float]
    """How long each scheduler has been runnable."""

    detokenizer_runs: list[int]
    compiling: bool
    """It runs ninja, as SGLang and FlashInfer do at the first use of a GPU kernel."""


def titles(server: ProcessId) -> dict[ProcessId, str]:
    """The first word of the title of each living descendant."""
    return {p: process.command_line(p.pid).partition(" ")[0] for p in process.descendants(server)}


async def exit_of(server: ProcessId, worker: ProcessId, title: str) -> WorkerGone | None:
    """Wait until `worker` exits. Returns None if its server has exited too."""
    returncode = await process.wait_gone(worker)
    return WorkerGone(title, worker.pid, returncode) if server.alive() else None


def activity(server: ProcessId) -> Activity:
    below = titles(server)

    def scheduled(prefix: str) -> list[tuple[float, int]]:
        found = (process.scheduled(p) for p, title in below.items() if title.startswith(prefix))
        return [done for done in found if done]

    return Activity(
        [runnable_s for runnable_s, _ in scheduled(SCHEDULER_PREFIX)],
        [runs for _, runs in scheduled(DETOKENIZER_PREFIX)],
        any(Path(title).name == "ninja" for title in below.values()),
    )


def stopped(server: ProcessId) -> list[str]:
    """Describe the processes that a signal has stopped."""
    found = []
    for member, title in {server: "", **titles(server)}.items():
        with contextlib.suppress(psutil.NoSuchProcess):
            if psutil.Process(member.pid).status() == psutil.STATUS_STOPPED:
                name = title if title.startswith(WORKER_PREFIX) else "its server"
                found.append(f"{name} (pid {member.pid})")
    return found


def listens(server: ProcessId, port: int) -> bool:
    return any(footprint.listens(p, port) for p in (server, *process.descendants(server)))
