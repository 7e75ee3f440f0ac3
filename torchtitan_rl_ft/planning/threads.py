"""How many threads each trainer rank and each engine rank computes with."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Literal

import psutil

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.planning.placement import engine_devices

Role = Literal["trainer", "engine"]

MAX_THREADS = 16
"""A large host leaves the rest of its cores to the other roles and the reward workers."""

CGROUP = Path("/sys/fs/cgroup")


def thread_env(sections: Sections, role: Role) -> dict[str, str]:
    """The variables for the processes of `role`. The user's OMP_NUM_THREADS wins. So does the
    default of one thread on Ray, where the head's cores say nothing about the nodes'."""
    if "OMP_NUM_THREADS" in os.environ or sections.cluster.on_ray:
        return {}
    return {
        "OMP_NUM_THREADS": str(threads(sections, role, usable_cores())),
        # By default an idle thread spins for milliseconds, on a core that another role needs.
        "GOMP_SPINCOUNT": os.environ.get("GOMP_SPINCOUNT", "10000"),
    }


def threads(sections: Sections, role: Role, cores: int) -> int:
    """Divide the cores among the ranks that compute at the same time. In sync mode, trainers and
    engines take turns, so each stage has all of them."""
    ft, mode = sections.fault_tolerance, debug_mode(sections.rollout)
    ranks = {
        "trainer": 0 if mode is DebugMode.ROLLOUT_ONLY else ft.replica_groups * ft.ranks_per_group,
        "engine": 0 if mode is DebugMode.TRAIN_ONLY else engine_devices(sections.rollout),
    }
    busy = ranks[role] if sections.rl.mode == "sync" else sum(ranks.values())
    return max(1, min(MAX_THREADS, cores // max(1, busy)))


def usable_cores(cgroup: Path = CGROUP) -> int:
    """The physical cores that this process may run on, within its container's CPU limit."""
    logical = psutil.cpu_count() or 1
    cores = len(os.sched_getaffinity(0)) * (psutil.cpu_count(logical=False) or logical) // logical
    for files in (["cpu.max"], ["cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"]):  # v2, v1
        with contextlib.suppress(OSError, ValueError):  # no such file, or no limit ("max")
            quota, period = map(int, " ".join((cgroup / f).read_text() for f in files).split())
            if quota > 0:
                cores = min(cores, quota // period)
    return max(1, cores)
