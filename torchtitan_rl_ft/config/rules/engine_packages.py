"""The packages that SGLang imports only for colocation and for prefill and decode groups."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.rules.job import Job

BACKEND_OPTION = "--disaggregation-transfer-backend"
DEFAULT_BACKEND = "mooncake"

_MOONCAKE = ("mooncake", "mooncake-transfer-engine-cuda13")
BACKENDS = {
    "mooncake": _MOONCAKE,
    "mooncake_tcp": _MOONCAKE,
    # The ucx extra installs only nixl_cu13. SGLang imports it through this wrapper package.
    "nixl": ("nixl", "nixl==1.5.1"),
}
"""The module that SGLang imports for each backend, and the requirement that provides it."""

PROBE_TIMEOUT_S = 30.0
_PROBE = "import importlib.util as u, sys; print(u.find_spec(sys.argv[1]) is not None)"


def memory_saver(job: Job) -> Iterator[str]:
    colocated = job.resolved.sections.rollout.placement == "colocated"
    if colocated and _is_missing(job, "torch_memory_saver"):
        yield job.broken(
            "colocated engines release their memory with torch_memory_saver, which is not "
            f"installed: {_install(job, 'torch-memory-saver')}",
            "rollout.placement",
        )


def transfer_backend(job: Job) -> Iterator[str]:
    rollout = job.resolved.sections.rollout
    backends = {
        option([*rollout.engine_args, *group.engine_args], (BACKEND_OPTION,)) or DEFAULT_BACKEND
        for group in engine_groups(rollout)
        if group.role in ("prefill", "decode")
    }
    if len(backends) > 1:
        yield job.broken(
            f"prefill and decode groups need the same {BACKEND_OPTION}, not "
            f"{' and '.join(sorted(backends))}; set it in rollout.engine_args",
            "rollout.groups",
        )
        return
    for backend in backends & BACKENDS.keys():
        module, requirement = BACKENDS[backend]
        if not _is_missing(job, module):
            continue
        other = "mooncake" if module == "nixl" else "nixl"
        remedy = _install(job, requirement)
        if not _is_missing(job, other):
            remedy += f", or use the installed {other} with {BACKEND_OPTION}={other}"
        yield job.broken(
            f"prefill and decode engines transfer their KV cache with {backend}, which is not "
            f"installed: {remedy}",
            "rollout.groups",
        )


def _is_missing(job: Job, module: str) -> bool:
    """Whether the job's engines would not find `module`. An interpreter that does not run is the
    subject of another rule."""
    rollout = job.resolved.sections.rollout
    if debug_mode(rollout) is DebugMode.TRAIN_ONLY:
        return False
    if not rollout.engine_python:
        return not job.machine.has_module(module)
    command = [rollout.engine_python, "-c", _PROBE, module]
    try:
        answer = subprocess.run(command, capture_output=True, timeout=PROBE_TIMEOUT_S).stdout
    except (OSError, subprocess.TimeoutExpired):
        return False
    return answer.split()[-1:] == [b"False"]


def _install(job: Job, requirement: str) -> str:
    python = job.resolved.sections.rollout.engine_python
    return shlex.join([*([python, "-m"] if python else []), "pip", "install", requirement])
