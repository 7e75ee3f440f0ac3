"""The variables that a trainer's libraries read when they are imported, and those of launchers."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping

from torchtitan_rl_ft.base.host.gpus import ON_GPUS_ENV
from torchtitan_rl_ft.base.host.network import ADDRESS_ENV
from torchtitan_rl_ft.base.run_folder import RUN_ENV
from torchtitan_rl_ft.config.errors import ConfigError

TORCHFT_DIAGNOSTICS = ("TORCHFT_USE_OTEL", "TORCHFT_OTEL_", "TORCHFT_TRIGGER_FR_ON_ABORT")
"""Prefixes of the only TORCHFT_* variables that reach the ranks of a supervised job."""

PER_PROCESS = frozenset(
    {
        "CUDA_VISIBLE_DEVICES",
        "GROUP_RANK",
        "LOCAL_RANK",
        "LOCAL_WORLD_SIZE",
        "MASTER_ADDR",
        "MASTER_PORT",
        "RANK",
        "WORLD_SIZE",
    }
)
"""They differ between the ranks of a job, and no import reads them. The same holds for this
package's own variables."""

ELASTIC = "TORCHELASTIC_"
"""Begins torchrun's own variables. One of them makes a rank wait for torchrun's store."""

LAUNCHER_MARKS = ("TORCHELASTIC_RUN_ID", "ACCELERATE_MIXED_PRECISION")
"""torchrun and `accelerate launch` always set these. `srun` and Kubernetes set neither."""

OTHERS_WAIT_S = 60.0


def require_one_process(remedy: str) -> None:
    """Refuse a launcher that has started several copies of this program. Raises ConfigError."""
    copies = os.environ.get("WORLD_SIZE", "1")
    if not _is_launched() or copies == "1":
        return
    if os.environ["LOCAL_RANK"] != "0":  # the launcher ends these when the first has said why
        time.sleep(OTHERS_WAIT_S)
    raise ConfigError(
        f"torchrun or accelerate has started {copies} copies of this program, but a job starts its "
        f"own trainers and engines on all GPUs. {remedy}"
    )


def leave_launcher() -> None:
    """Drop the variables of a launcher that has started one process. Raises ConfigError."""
    require_one_process("Run `torchtitan` without a launcher, or your script with `python`")
    if _is_launched():
        of_ranks = PER_PROCESS - {"CUDA_VISIBLE_DEVICES"}
        for name in [name for name in os.environ if name in of_ranks or name.startswith(ELASTIC)]:
            del os.environ[name]


def _is_launched() -> bool:
    return "LOCAL_RANK" in os.environ and any(name in os.environ for name in LAUNCHER_MARKS)


def with_defaults(base: Mapping[str, str]) -> dict[str, str]:
    env = {name: value for name, value in base.items() if not name.startswith(ELASTIC)}
    env.setdefault("OMP_NUM_THREADS", "1")  # as torchrun: ranks share the cores
    # Huge pages for the heap (glibc 2.35). Page faults are most of a CPU rank's start.
    env.setdefault("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
    if "PYTORCH_CUDA_ALLOC_CONF" not in env:  # the older name of the same setting
        # Micro-batches differ in length, which fragments segments of a fixed size.
        env.setdefault("PYTORCH_ALLOC_CONF", "expandable_segments:True")
    return env


def torchft_overrides(env: Mapping[str, str]) -> list[str]:
    """The variables that torchft would prefer to the job's lighthouse and limits."""
    return sorted(
        k for k in env if k.startswith("TORCHFT_") and not k.startswith(TORCHFT_DIAGNOSTICS)
    )


def supervised(base: Mapping[str, str]) -> dict[str, str]:
    """`base` as the libraries of a supervised rank see it."""
    dropped = torchft_overrides(base)
    return {key: value for key, value in with_defaults(base).items() if key not in dropped}


def read_at_import(env: Mapping[str, str]) -> dict[str, str]:
    """The variables that must be equal for two supervised ranks to share their imports."""
    return {
        key: value
        for key, value in supervised(env).items()
        if key not in PER_PROCESS and not key.startswith("TORCHTITAN_RL_FT_")
    }


def of_fork_server(env: Mapping[str, str]) -> dict[str, str]:
    """The part of a trainer's `env` that stays the same for all starts in one place."""
    kept = (RUN_ENV, ON_GPUS_ENV, ADDRESS_ENV, "CUDA_VISIBLE_DEVICES")
    return read_at_import(env) | {key: env[key] for key in kept if key in env}
