"""Processes that SIGKILL cannot end. A failed GPU leaves them waiting in its driver.

Such a process runs no more code, but it keeps its GPUs, locks and ports, perhaps until the host
restarts. The job continues without it, and starts nothing that needs what it holds. The supervisor,
serving and later jobs may want the same GPUs, so each stuck process of this host gets a file in the
run folder.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import msgspec

from torchtitan_rl_ft.files import write_atomic
from torchtitan_rl_ft.host.process import can_run
from torchtitan_rl_ft.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.storage.errors import unless_storage_fails
from torchtitan_rl_ft.storage.polling import names_in, read_small

FOLDER_NAME = "stuck"


def named(gpus: Sequence[str]) -> str:
    """For example "GPU 3" or "GPUs 0, 1"."""
    noun = "GPUs" if len(gpus) > 1 else "GPU"
    return f"{noun} {', '.join(gpus)}"


@dataclass(frozen=True)
class Stuck:
    """The processes that one incarnation of a role has left on one host."""

    processes: Sequence[ProcessId]
    gpus: Sequence[str] = ()
    node: str = ""  # empty for this host
    locks_of: str = ""  # the role that needs their locks and ports, if any

    def __str__(self) -> str:
        pids = ", ".join(str(target.pid) for target in self.processes)
        text = f"SIGKILL does not end process {pids}"
        if self.node:
            text += f" on node {self.node}"
        if not self.gpus:
            return f"{text}, which waits in a driver or a file system: see `dmesg`"
        return f"{text}, which holds {named(self.gpus)}: look for a failed GPU in `dmesg`"


def record(run: RunFolder, stuck: Stuck) -> None:
    """Store processes of this host."""
    name = f"{socket.gethostname()}.{stuck.processes[0].pid}"
    with unless_storage_fails():
        write_atomic(run.path / FOLDER_NAME / name, msgspec.json.encode(stuck))


def in_the_way(run: RunFolder, role: str, gpus: Sequence[str]) -> Stuck | None:
    """The processes that keep `role` from starting on these GPUs of this host, if any."""
    with unless_storage_fails():
        for stuck in _lasting(run):
            if stuck.locks_of == role or not set(gpus).isdisjoint(stuck.gpus):
                return stuck
    return None


def _lasting(run: RunFolder) -> Iterator[Stuck]:
    folder = run.path / FOLDER_NAME
    for name in names_in(folder, f"{socket.gethostname()}."):
        with contextlib.suppress(msgspec.DecodeError):
            stuck = msgspec.json.decode(read_small(folder / name), type=Stuck)
            # After a reboot, a running process may have the same pid and start time.
            if any(target.alive() and not can_run(target) for target in stuck.processes):
                yield stuck
