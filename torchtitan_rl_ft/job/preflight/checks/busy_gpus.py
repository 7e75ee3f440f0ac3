"""Names the job's GPUs whose memory other processes hold."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace

from torchtitan_rl_ft.base.exit_codes import Transient
from torchtitan_rl_ft.base.host import gpus, process
from torchtitan_rl_ft.base.host.gpus import GpuUse
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.base.session_folder import SessionUnreadable
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.planning.estimates import loads
from torchtitan_rl_ft.config.planning.text import gib
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.findings import Finding, fact, refusal, warning
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.session import Session, living_processes

BUSY_SHARE = 0.1
"""A GPU with more in use is named even if the job fits beside it."""

SMALLEST_STEP = {"training.local_batch_size": 1, "training.seq_len": 128}
CERTAIN_SHARE = 0.8
"""Estimates are high, samples may be short, and a job lowers its micro-batch by itself. So it is
refused only without room for this share of the estimate for the smallest step."""

WAIT_S, RESUME_WAIT_S, POLL_S = 10.0, 120.0, 1.0
"""Before it refuses, `run` waits for processes that may be exiting, such as its predecessor's."""


def findings(start: Start) -> Iterator[Finding]:
    """Warn of GPUs that others use, and refuse a job that has no chance beside them.

    Before `run` refuses, it waits for the memory to be freed. It then raises GpusBusy, because a
    later start may succeed.
    """
    if not start.job.sections.job.use_gpus:
        return
    if start.plan.on_cluster:
        yield from _on_nodes(start)
        return
    found = list(_on_host(start))
    if start.is_real and not start.failed and any(each.refuses for each in found):
        wait_s = RESUME_WAIT_S if holds_run(start.job) else WAIT_S
        yield fact(f"waiting up to {wait_s:g} s for other processes to free the job's GPUs")
        end_s = time.monotonic() + wait_s
        while any(each.refuses for each in found) and time.monotonic() < end_s:
            time.sleep(POLL_S)
            found = list(_on_host(start))
        refusals = [each.text for each in found if each.refuses]
        if refusals:
            raise gpus.GpusBusy("; ".join(refusals))
    yield from found


def _on_host(start: Start) -> Iterator[Finding]:
    """Compare what others hold of each GPU with what the job's role there needs."""
    uses = [use for use in _use_by_others(start) if use.used_bytes >= gpus.IDLE_BYTES]
    if not uses:
        return
    smallest = start.job
    for key, value in SMALLEST_STEP.items():
        smallest = smallest.with_choice(key, min(value, smallest.get(key)), "the smallest step")
    for use in uses:
        needed, role = _largest_need(start, start.job, use)
        if not role or (needed <= use.free_bytes and not _is_busy(use)):
            continue
        text = _describe(use)
        if needed:
            text += f", and {role} needs about {gib(needed)} of it"
        text += ": end those processes, or choose other GPUs with CUDA_VISIBLE_DEVICES"
        hopeless = CERTAIN_SHARE * _largest_need(start, smallest, use)[0] > use.free_bytes
        refused = hopeless and gpus.is_identified(use.gpu)
        yield refusal(Transient(text)) if refused else warning(text)


def _largest_need(start: Start, job: Resolved, use: GpuUse) -> tuple[int, str]:
    """The bytes and the name of the largest role on a GPU. No name if the job does not use it."""
    ((_, roles),) = loads(job, start.placed(), start.size)
    here = [role for role in roles if use.gpu in role.gpus]
    needs = ((r.memory.device_bytes + r.memory.beside if r.memory else 0, r.name) for r in here)
    return max(needs, default=(0, ""))


def _use_by_others(start: Start) -> Iterator[GpuUse]:
    """Yield the use of each GPU, without what an earlier job has left, which this one takes over or
    ends."""
    uses = gpus.memory_in_use()
    if not uses:
        return
    try:
        kept = living_processes(Session(start.job).folder)
    except SessionUnreadable:  # it ran on another host
        kept = set()
    roles = {ProcessId(r.pid, r.start_time) for r in start.job.run_folder.roles() if r.alive()}
    left_over = roles.union(process.descendants_of(roles)) - kept
    own = {each.pid for each in kept | left_over}
    # In a container, the driver lists no processes, or lists them under the host's pids.
    hidden = not any(p.pid in own and p.used_bytes for use in uses for p in use.processes)
    plan = start.placed()
    of_engines = {gpu for name in plan.engine_positions for gpu in plan.gpus[name]}
    for use in uses:
        if hidden and (left_over or (kept and (start.session_lost or use.gpu in of_engines))):
            continue
        own_bytes = sum(p.used_bytes for p in use.processes if p.pid in own)
        others = tuple(p for p in use.processes if p.pid not in own)
        yield replace(use, used_bytes=use.used_bytes - own_bytes, processes=others)


def _on_nodes(start: Start) -> Iterator[Finding]:
    """Warn of nodes with GPUs that are busy without Ray's knowledge. Ray chooses a role's GPUs only
    when it starts, so this cannot refuse."""
    used = {node for nodes in start.placed().nodes.values() for node in nodes}
    for member in start.cluster.members if start.cluster else ():
        busy = [use for use in member.gpu_use if _is_busy(use)]
        not_offered = len(member.gpus) - int(member.node.free.get("GPU", 0))
        if member.node.name in used and len(busy) > not_offered:
            yield warning(
                f"on node {member.node.name}, more GPUs are busy than Ray has reserved: "
                f"{'; '.join(map(_describe, busy))}: end the processes that Ray did not start, or "
                "add the node to cluster.exclude_nodes"
            )


def _is_busy(use: GpuUse) -> bool:
    return use.used_bytes >= max(gpus.IDLE_BYTES, BUSY_SHARE * (use.gpu.memory_bytes or 0))


def _describe(use: GpuUse) -> str:
    largest = sorted(use.processes, key=lambda p: -p.used_bytes)[:3]
    who = ", ".join(f"pid {p.pid} {p.name}".strip() for p in largest) or "not visible from here"
    size = f"{gib(use.used_bytes)} of the {gib(use.gpu.memory_bytes or 0)}"
    return f"other processes ({who}) hold {size} of GPU {use.gpu.id}"
