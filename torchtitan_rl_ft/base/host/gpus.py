"""Lists the GPUs that this process may use, without importing torch or creating a CUDA context."""

from __future__ import annotations

import contextlib
import functools
import os
import subprocess
from collections.abc import Generator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, replace
from pathlib import Path

from torchtitan_rl_ft.base.host.brief_command import run_briefly

ON_GPUS_ENV = "TORCHTITAN_RL_FT_ON_GPUS"
"""Set for all processes of a job that has started on GPUs."""

IDLE_BYTES = 1 << 30
"""A GPU with less in use counts as idle. A desktop or an idle CUDA context takes less."""

QUERY_TIMEOUT_S = 30.0
_QUERY_ERRORS = (OSError, subprocess.SubprocessError, ValueError)


class GpusBusy(OSError):
    """Other processes hold the job's GPUs. A later start may find them free."""


@dataclass(frozen=True)
class Gpu:
    id: str
    """How CUDA_VISIBLE_DEVICES names it: an index or a UUID."""

    memory_bytes: int | None = None
    """None if the driver does not say."""

    name: str = "GPU"
    uuid: str = ""


@dataclass(frozen=True)
class GpuProcess:
    pid: int
    used_bytes: int  # 0 if unknown
    name: str


@dataclass(frozen=True)
class GpuUse:
    gpu: Gpu
    used_bytes: int
    processes: tuple[GpuProcess, ...] = ()

    @property
    def free_bytes(self) -> int:
        return (self.gpu.memory_bytes or 0) - self.used_bytes


_assumed: ContextVar[tuple[Gpu, ...] | None] = ContextVar("assumed_gpus", default=None)


def visible_gpus() -> tuple[Gpu, ...]:
    """The GPUs in the order of their CUDA device numbers. Empty if the job runs on the CPU."""
    assumed = _assumed.get()
    if assumed is not None:
        return assumed
    return select(_installed(), os.environ)


def memory_in_use() -> tuple[GpuUse, ...]:
    """What the visible GPUs hold now. Leaves out those of which the driver does not say it, such
    as MIG instances and GPUs with unified memory."""
    known = {gpu.uuid: gpu for gpu in visible_gpus() if gpu.uuid and gpu.memory_bytes}
    used: dict[str, int] = {}
    processes: dict[str, list[GpuProcess]] = {uuid: [] for uuid in known}
    with contextlib.suppress(*_QUERY_ERRORS):
        for uuid, mib in _query("gpu", "uuid", "memory.used") if known else ():
            if uuid in known and mib.isdecimal():
                used[uuid] = int(mib) << 20
        fields = "gpu_uuid", "pid", "used_memory", "process_name"
        for uuid, pid, mib, name in _query("compute-apps", *fields) if used else ():
            if uuid in known and pid.isdecimal():
                name = "" if name.startswith("[") else name  # such as "[Not Found]"
                processes[uuid].append(GpuProcess(int(pid), _bytes(mib) or 0, name))
    return tuple(GpuUse(known[uuid], n, tuple(processes[uuid])) for uuid, n in used.items())


def is_identified(gpu: Gpu) -> bool:
    """Whether CUDA and the driver mean the same GPU by its id. CUDA numbers the fastest first."""
    by_bus = os.environ.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID"
    return by_bus or not gpu.id.isdecimal() or all(gpu.name == g.name for g in _installed())


def expects_gpus() -> bool:
    """Stays true for a role that restarts after its GPUs have vanished."""
    return ON_GPUS_ENV in os.environ or bool(visible_gpus())


@contextlib.contextmanager
def assume_gpus(gpus: Sequence[Gpu]) -> Generator[None]:
    """Make `visible_gpus` describe another machine, in order to plan a job for it."""
    token = _assumed.set(tuple(gpus))
    try:
        yield
    finally:
        _assumed.reset(token)


def mask_variable(environ: Mapping[str, str]) -> str:
    """The variable that selects GPUs. ROCm reads CUDA's unless its own is set."""
    return "HIP_VISIBLE_DEVICES" if "HIP_VISIBLE_DEVICES" in environ else "CUDA_VISIBLE_DEVICES"


def only(gpus: Sequence[Gpu]) -> dict[str, str]:
    """The environment in which a child process sees exactly `gpus`, as devices 0, 1, ..."""
    return {mask_variable(os.environ): ",".join(gpu.id for gpu in gpus)}


def select(installed: Sequence[Gpu], environ: Mapping[str, str]) -> tuple[Gpu, ...]:
    """Apply the mask as CUDA does: the list ends before the first entry that names no GPU, and a
    list that repeats a GPU is empty."""
    outer = environ.get("ROCR_VISIBLE_DEVICES")
    if outer and not any(g.uuid for g in installed):
        installed = installed[: len(outer.split(","))]  # ROCm renumbers these from 0
    mask = environ.get(mask_variable(environ))
    if mask is None or not installed:
        return tuple(installed)
    found: list[Gpu] = []
    for entry in (part.strip() for part in mask.split(",")):
        gpu = _named(installed, entry)
        if gpu is None:
            break
        if any(gpu.id == other.id or (gpu.uuid and gpu.uuid == other.uuid) for other in found):
            return ()
        found.append(gpu)
    return tuple(found)


def _named(installed: Sequence[Gpu], entry: str) -> Gpu | None:
    if entry.isdecimal():
        return installed[int(entry)] if int(entry) < len(installed) else None
    if entry.startswith("MIG-") or (entry.startswith("GPU-") and not installed[0].uuid):
        return Gpu(entry)  # the driver's list does not describe it
    matches = [gpu for gpu in installed if entry.startswith("GPU-") and gpu.uuid.startswith(entry)]
    return replace(matches[0], id=entry) if len(matches) == 1 else None


@functools.cache
def _installed() -> tuple[Gpu, ...]:
    with contextlib.suppress(*_QUERY_ERRORS):
        rows = enumerate(_query("gpu", "uuid", "memory.total", "name"))
        return tuple(Gpu(str(i), _bytes(mib), name, uuid) for i, (uuid, mib, name) in rows)
    return tuple(Gpu(str(i)) for i in range(_count_device_files()))


def _query(table: str, *fields: str) -> list[list[str]]:
    command = ["nvidia-smi", f"--query-{table}={','.join(fields)}", "--format=csv,noheader,nounits"]
    done = run_briefly(command, QUERY_TIMEOUT_S)
    done.check_returncode()
    rows = (line.split(",", len(fields) - 1) for line in done.stdout.splitlines())
    return [[value.strip() for value in row] for row in rows]


def _bytes(mib: str) -> int | None:
    return int(mib) << 20 if mib.isdecimal() else None


def _count_device_files() -> int:
    if Path("/dev/kfd").exists():  # AMD: CPUs are nodes too, with the id 0
        nodes = Path("/sys/class/kfd/kfd/topology/nodes").glob("*/gpu_id")
        return sum(_readable_id(node) != "0" for node in nodes)
    return len(list(Path("/dev").glob("nvidia[0-9]*")))


def _readable_id(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:  # a GPU that is not given to this container
        return "0"
