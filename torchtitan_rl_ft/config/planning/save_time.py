"""Estimates how long a job takes to write a checkpoint and to upload it, and how long it has."""

from __future__ import annotations

import math
from typing import NamedTuple

from torchtitan_rl_ft.config.planning.disk import checkpoint_bytes, disk_uses
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.step_time import step_time
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import ModelSize

WRITE_BYTES_PER_S = 1e9
"""An allowance for each node of the replica group that saves."""

UPLOAD_BYTES_PER_S = 0.4e9
"""All of an upload passes through the head. `benchmarks.mirror_speed` has measured 434 MB/s."""


class SaveTime(NamedTuple):
    checkpoint_bytes: int
    export_bytes: int
    """The last upload of a complete run sends these too."""

    nodes: int
    """Those that write a checkpoint together."""

    @property
    def write_s(self) -> float:
        return self.checkpoint_bytes / (self.nodes * WRITE_BYTES_PER_S)

    @property
    def upload_s(self) -> float:
        return self.checkpoint_bytes / UPLOAD_BYTES_PER_S

    @property
    def last_upload_s(self) -> float:
        return (self.checkpoint_bytes + self.export_bytes) / UPLOAD_BYTES_PER_S


def save_time(job: Resolved, plan: JobPlan, model: ModelSize) -> SaveTime | None:
    """For a placed `plan`. None if the job writes no checkpoint."""
    sizes = {use.name: use.most for use in disk_uses(job, model)}
    if not sizes.get("checkpoints"):
        return None
    return SaveTime(checkpoint_bytes(job, model)[1], sizes.get("export", 0), plan.trainers.nodes)


def save_interval(job: Resolved, plan: JobPlan, model: ModelSize) -> tuple[float, str] | None:
    """The seconds between two saves, and the key that decides them. None if the job saves only at
    its end, or if only the time of a step could tell, and that is unknown."""
    step_s, found = _step_s(job, plan, model), []
    if step_s and (steps := job.get(key := "checkpoint.interval")) < job.get("training.steps"):
        found.append((steps * step_s, key))
    seconds = 60 * job.get(key := "recovery.checkpoint_interval_in_mins")
    if seconds:
        found.append((math.ceil(seconds / step_s) * step_s if step_s else seconds, key))
    return min(found, default=None)


def _step_s(job: Resolved, plan: JobPlan, model: ModelSize) -> float | None:
    gpus = (gpu for host in plan.hosts for gpu in host.gpus)
    gpu_bytes = min((gpu.memory_bytes or 0 for gpu in gpus), default=0)
    nodes = plan.nodes if plan.on_cluster else {}
    if not (job.sections.job.use_gpus and gpu_bytes):
        return None
    time = step_time(job, model, gpu_bytes, nodes)
    if time is None:
        return None
    stages = time.generation_s, time.training_s, time.transfer_s
    return sum(stages) if job.sections.rl.mode == "sync" else max(stages)
