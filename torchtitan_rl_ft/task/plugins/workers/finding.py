"""Finds a job's workers from outside, by the names under which `ps` and `top` show them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import RUN_ENV, ProcessId

TEMPLATE, IDLE, PLAYING, STEPPING = "env-template", "env-idle", "env-episode", "env-step"
REWARD = "reward-worker"
ORPHAN = "env-orphan"
"""It finishes a step for the next rollout process."""

OF_ROLLOUT = (IDLE, PLAYING, STEPPING, REWARD)
ALL = (*OF_ROLLOUT, ORPHAN)


def take(name: str) -> None:
    with contextlib.suppress(OSError):  # some sandboxes forbid it
        Path("/proc/self/comm").write_text(name)


def name_of(pid: int) -> str:
    return os.fsdecode(process.proc_file(pid, "comm")).strip()


def named(names: Iterable[str]) -> list[ProcessId]:
    """The living processes of this host that have one of `names`."""
    found, names = [], set(names)
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):  # it has exited
            if name_of(pid) in names and os.getsid(pid) == pid:  # not a tool's own fork
                found.append(ProcessId.of(pid))
    return found


def of_job(run: Path, names: Iterable[str]) -> list[ProcessId]:
    """Those of them that descend from the roles of a supervised job in the folder `run`."""
    variable = os.fsencode(f"{RUN_ENV}={run}")
    return [p for p in named(names) if variable in process.proc_file(p.pid, "environ").split(b"\0")]
