"""The packages that SGLang imports only for colocation and for prefill and decode groups."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Iterator

from torchtitan_rl_ft.base.host.brief_command import run_briefly
from torchtitan_rl_ft.config.derived.groups import (
    BACKEND_OPTION,
    engine_groups,
    transfer_backend_of,
)
from torchtitan_rl_ft.job.preflight.findings import Finding
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

_MOONCAKE = (("mooncake",), "mooncake-transfer-engine-cuda13")
BACKENDS = {
    "mooncake": _MOONCAKE,
    "mooncake_tcp": _MOONCAKE,
    "nixl": (("nixl", "nixl_cu13"), "nixl==1.6.0"),
}
"""For each backend, the modules of which engines need one, and a requirement that provides it."""

PROBE_TIMEOUT_S = 30.0
_PROBE = "import importlib.util as u, sys; print(u.find_spec(sys.argv[1]) is not None)"


def memory_saver(job: CheckedJob) -> Iterator[Finding]:
    """Refuse colocation if the engines lack the package with which they give up their memory."""
    if job.resolved.sections.rollout.takes_turns and _is_missing(job, "torch_memory_saver"):
        yield job.broken(
            "colocated engines release their memory with torch_memory_saver, which is not "
            f"installed: {_install(job, 'torch-memory-saver')}",
            "rollout.placement",
        )


def transfer_backend(job: CheckedJob) -> Iterator[Finding]:
    """Check that prefill and decode groups agree on how to transfer the KV cache, and have its
    package."""
    rollout = job.resolved.sections.rollout
    of_groups = (transfer_backend_of(rollout, group) for group in engine_groups(rollout))
    backends = {backend for backend in of_groups if backend}
    if len(backends) > 1:
        yield job.broken(
            f"prefill and decode groups need the same {BACKEND_OPTION}, not "
            f"{' and '.join(sorted(backends))}; set it in rollout.engine_args",
            "rollout.groups",
        )
        return
    if "fake" in backends:
        rule = f"{BACKEND_OPTION}=fake transfers no KV cache; use nixl or mooncake"
        yield job.broken(rule, "rollout.groups")
    for backend in backends & BACKENDS.keys():
        if _has_backend(job, backend):
            continue
        other = "mooncake" if backend == "nixl" else "nixl"
        remedy = _install(job, BACKENDS[backend][1])
        if _has_backend(job, other):
            remedy += f", or use the installed {other} with {BACKEND_OPTION}={other}"
        yield job.broken(
            f"prefill and decode engines transfer their KV cache with {backend}, which is not "
            f"installed: {remedy}",
            "rollout.groups",
        )


def _has_backend(job: CheckedJob, backend: str) -> bool:
    return not all(_is_missing(job, module) for module in BACKENDS[backend][0])


def _is_missing(job: CheckedJob, module: str) -> bool:
    """Whether the job's engines would not find `module`. An interpreter that does not run is the
    subject of another rule."""
    rollout = job.resolved.sections.rollout
    if not job.plan.generates:
        return False
    if not rollout.engine_python:
        return not job.machine.has_module(module)
    command = [rollout.engine_python, "-c", _PROBE, module]
    try:
        answer = run_briefly(command, PROBE_TIMEOUT_S).stdout
    except (OSError, subprocess.TimeoutExpired):
        return False
    return answer.split()[-1:] == ["False"]


def _install(job: CheckedJob, requirement: str) -> str:
    """Return the command that installs a package for the engines' interpreter."""
    python = job.resolved.sections.rollout.engine_python
    return shlex.join([*([python, "-m"] if python else []), "pip", "install", requirement])
