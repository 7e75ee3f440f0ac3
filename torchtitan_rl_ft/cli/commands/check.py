"""`torchtitan check`: validates a job, and plans its GPUs, memory and disk."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus, visible_gpus
from torchtitan_rl_ft.base.host.unread_output import ignore_broken_pipe
from torchtitan_rl_ft.config import listing
from torchtitan_rl_ft.config.derived.session_identity import identify
from torchtitan_rl_ft.config.errors import ConfigError, counted
from torchtitan_rl_ft.config.planning import concurrency
from torchtitan_rl_ft.config.planning.disk import disk_uses
from torchtitan_rl_ft.config.planning.engine_options import FILL
from torchtitan_rl_ft.config.planning.fit import UNKNOWN_MEMORY
from torchtitan_rl_ft.config.planning.job_plan import Nodes
from torchtitan_rl_ft.config.planning.memory import GIB
from torchtitan_rl_ft.config.planning.step_time import (
    allows_rdma,
    sends_patches,
    step_time,
    update_bytes,
)
from torchtitan_rl_ft.config.planning.text import itemized, render
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight import runner
from torchtitan_rl_ft.job.preflight.findings import FACT, REFUSAL, WARNING, Finding, texts
from torchtitan_rl_ft.job.preflight.host_check import capacity_findings
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.transport import KEY as TRANSPORT
from torchtitan_rl_ft.models.size import ModelSize

INVALID = (
    *("URLs", "GPU models", "layout", "steps", "keys", "cluster", "GPUs"),
    *("drafts", "mistakes", "model", "teacher", "data"),
)
"""The checks whose refusals are errors."""

WOULD_REFUSE = "`torchtitan run` would refuse to start"
MAX_GPUS = 4096
IMBALANCE = 3
SHORT_STEP_S = 30.0
"""In shorter steps, the costs that the estimate leaves out decide who waits."""


def machine(count: int | None, memory_gb: float | None) -> contextlib.AbstractContextManager[None]:
    """Resolve and check the job as on a host with these GPUs. Raises ConfigError."""
    if count is not None and not 0 <= count <= MAX_GPUS:
        raise ConfigError(f"--gpus must be from 0 to {MAX_GPUS}, not {count}")
    gpus = visible_gpus() if count is None else [Gpu(str(i)) for i in range(count)]
    if memory_gb is not None:
        if not 1 <= memory_gb <= 1e6:
            raise ConfigError(f"--gpu-memory-gb must be a size such as 80, not {memory_gb:g}")
        if not gpus:
            raise ConfigError("--gpu-memory-gb needs GPUs to plan for: add --gpus N")
        gpus = [replace(gpu, memory_bytes=int(memory_gb * GIB)) for gpu in gpus]
    return assume_gpus(gpus)


def main(start: Start, say: Callable[[str], None], *, all_keys: bool = False) -> None:
    """Run the checks, and show the job as they settle it. Raises ConfigError if it is invalid."""
    errors: list[str] = []
    refusals: list[str] = []
    given, unsettled = start.job, False
    for check in runner.selected(start):
        # Described nodes keep their GPUs, whether the job uses them or not.
        on_cpu = not start.job.sections.job.use_gpus and check.name != "cluster"
        with assume_gpus([] if on_cpu else visible_gpus()):
            if check.name == "choices" and not unsettled:
                _show_keys(start.job, say, all_keys)
            planned = check.name == "memory" and start.failed.isdisjoint(check.after)
            if planned:
                say(_plan_text(start))
            for finding in runner.findings(start, check):
                if finding.severity is FACT:
                    say(finding.text)
                elif finding.severity is WARNING:
                    start.warnings.add(finding.text)
                elif _is_error(start, given, finding):
                    errors.append(finding.text)
                    unsettled |= check.name in ("steps", "cluster") and start.cluster is None
                else:
                    refusals.append(finding.text)
            for line in _estimates(start) if planned else ():
                say(line)
    refusals = [text for text in dict.fromkeys(refusals) if text not in errors]
    start.warnings.add(*(f"{WOULD_REFUSE}: {text}" for text in refusals))
    if errors:
        raise ConfigError(dict.fromkeys(errors))
    if refusals:
        which = f"{len(refusals)} warnings" if refusals[1:] else "warning"
        say(f"the configuration is valid, but {WOULD_REFUSE}: see the last {which}")
    else:
        say("the configuration is valid")


def _is_error(start: Start, given: Resolved, refusal: Finding) -> bool:
    """Whether a refusal makes `check` fail. Scripts rely on it passing all others."""
    if refusal.name == "disk":  # room for a fallback to the disk transport does not count
        as_given = start.job.with_choice(TRANSPORT, given.get(TRANSPORT), "as configured")
        if not texts(capacity_findings(as_given, start.size), REFUSAL):
            return False
    if refusal.name in ("CUDA", "disk"):
        return start.has_model and "trainers" not in start.failed  # the job is meant for this host
    return refusal.name in INVALID


def _show_keys(job: Resolved, say: Callable[[str], None], all_keys: bool) -> None:
    with ignore_broken_pipe():
        listing.show(job, all_keys=all_keys)
    session = identify(job)
    say(f"serving session {session.id} ({session.rule})")


def _plan_text(start: Start) -> str:
    """Each role's devices and, if the model's size is known, its memory."""
    job, plan, model, layout = start.job, start.placed(), start.size, start.cluster
    gpus, needed = visible_gpus(), plan.devices_needed
    if layout is not None:
        holders = plan.engines if plan.colocated else plan.sets
        used = sum(roles.ranks for roles in holders for name in roles.names if name in plan.nodes)
        total = sum(int(member.node.total.get(layout.resource, 0)) for member in layout.members)
        nodes = counted(len(layout.members), "node")
        title = f"the job uses {used} of {total} {layout.resource}s on {nodes}"
        if not job.sections.job.use_gpus:
            title += ", and runs on the CPU"
    elif gpus:
        title = f"the job uses {needed} of {len(gpus)} GPUs"
    elif not job.sections.job.use_gpus:
        title = "job.use_gpus is false, so the job runs on the CPU"
    else:
        title = f"no GPU is visible, so the job runs on the CPU; --gpus {needed} plans it for GPUs"
    if model is not None:
        title += "; estimated peak memory:"
    resource = layout.resource if layout else "GPU"
    rows = render(job, plan, model, resource) if layout or gpus or model else []
    return "\n    ".join([title, *rows])


def _estimates(start: Start) -> Iterator[str]:
    groups = concurrency.peak_groups(start.job)
    if groups > start.job.get(concurrency.KEY):
        yield (
            f"up to {groups:,} prompt groups are generated at a time, because {concurrency.KEY} "
            "is not set and grows with the engines"
        )
    if start.size is None:
        return
    layout = start.cluster
    gpus = [gpu for member in layout.members for gpu in member.gpus] if layout else visible_gpus()
    if start.job.sections.job.use_gpus and not all(gpu.memory_bytes for gpu in gpus):
        yield f"warning: {UNKNOWN_MEMORY}"
    yield from costs(start.job, start.size, gpus, start.placed().nodes if layout else {})


def costs(job: Resolved, model: ModelSize, gpus: Sequence[Gpu], nodes: Nodes) -> Iterator[str]:
    """Lines about the job's disk space, and about the time of a step on such `gpus`."""
    sizes = {use.name: use.most for use in disk_uses(job, model) if use.most}
    if sizes:
        yield f"disk: up to {itemized(sizes)}"
    gpu_bytes = min((gpu.memory_bytes or 0 for gpu in gpus), default=0)
    known = job.sections.job.use_gpus and gpu_bytes
    if not (known and (time := step_time(job, model, gpu_bytes, nodes))):
        return
    yield (
        f"on H100s, with samples of {FILL:.0%} of their limit, a batch takes roughly "
        f"{time.generation_s:.0f} s to generate and {time.training_s:.0f} s to train on"
    )
    if time.transfer_s:
        link = "RDMA at 200" if allows_rdma(job) else "TCP at 25"
        patches = f"as {update_bytes(job, model) / 1e9:.1f} GB of patches " * sends_patches(job)
        yield (
            f"a version takes roughly {time.transfer_s:.0f} s to reach the engines' nodes, "
            f"{patches}by {link} Gbit/s (weights.ucx_devices)"
        )
    shorter, longer = sorted((time.generation_s, time.training_s))
    shared = job.sections.rollout.placement == "colocated"
    if not shared and longer > max(IMBALANCE * shorter, SHORT_STEP_S):
        idle, key = "trainers", "rollout.engines"
        if time.training_s > time.generation_s:
            idle, key = "engines", "fault_tolerance.ranks_per_group or replica_groups"
        yield f"warning: the {idle}' GPUs would be idle most of the time: raise {key}"
