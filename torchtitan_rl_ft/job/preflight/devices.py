"""Checks the GPUs before a job starts, and selects those of a role that is started by hand."""

from __future__ import annotations

import os

from torchtitan_rl_ft.base.host.gpus import ON_GPUS_ENV, only, visible_gpus
from torchtitan_rl_ft.config.derived.debug_mode import DebugMode
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.automatic import on_gpus
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import Sections


def hide_unused_gpus(sections: Sections) -> str | None:
    """Apply `job.use_gpus` to this process and its children. Returns a note if that hid GPUs."""
    if sections.job.use_gpus or not visible_gpus():
        return None
    os.environ.update(only([]))
    return "job.use_gpus is false, so the job runs on the CPU"


def settle_device(job: Resolved) -> None:
    """Keep this process and its children from falling back to the CPU, if the job has GPUs."""
    if on_gpus(job.values):
        os.environ[ON_GPUS_ENV] = "1"


def require_gpus(sections: Sections, role: str | None) -> None:
    """Raises ConfigError if some GPUs are visible, but too few for `role` (None: the whole job)."""
    plan = JobPlan.of(sections)
    gpus = () if plan.on_cluster else visible_gpus()
    if not gpus:
        return
    if role is None:
        plan.on_host(gpus)
    elif role == "trainer":
        trainer_env(sections)
    elif role == "serving":
        # Serving starts its engines in any mode.
        needed = JobPlan.of(sections, DebugMode.NONE).engine_reach
        if needed > len(gpus):
            raise ConfigError(
                f"the engines need {needed} GPUs but serving has {len(gpus)}: lower rollout.engines"
            )


def trainer_env(sections: Sections) -> dict[str, str]:
    """Selects the GPUs of a replica group that is started by hand. If it sees one for each rank,
    they are its own. Otherwise it shares the host with the whole job. Raises ConfigError."""
    gpus, ft = visible_gpus(), sections.fault_tolerance
    plan = JobPlan.of(sections)
    if plan.on_cluster or len(gpus) in (0, plan.trainers.ranks):
        return {}
    name, needed = plan.trainers.name(ft.replica_id), plan.devices_needed
    own = plan.on_host(gpus).gpus.get(name) if len(gpus) >= needed else None
    if not own:
        raise ConfigError(
            f"{name} sees {len(gpus)} GPUs: set CUDA_VISIBLE_DEVICES to its own "
            f"{plan.trainers.ranks}, or to the {needed} of the whole job"
        )
    return only(own)
