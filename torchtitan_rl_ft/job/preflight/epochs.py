"""Turns `rl.epochs` into `training.steps`, once for all roles of a job."""

from __future__ import annotations

from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config.derived.debug_mode import journaling
from torchtitan_rl_ft.config.derived.windows import groups_per_batch
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight import key_rules
from torchtitan_rl_ft.job.preflight.findings import Warn
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.task.data.records import DataNotFound

EPOCHS, STEPS = "rl.epochs", "training.steps"


def with_steps(job: Resolved, warn: Warn, *, starting: bool = False) -> Resolved:
    """Return the job with the number of steps that its epochs take.

    This counts the prompts that the job keeps, and so opens the data. If the user has set both
    keys, the shorter length applies. Unless the job is `starting`, its data may be on another host.
    Raises ConfigError.
    """
    rl = job.sections.rl
    batch = groups_per_batch(rl, job.sections.fault_tolerance)
    if (
        not rl.epochs or batch < 1 or not key_rules.can_open_inputs(job)
    ):  # later checks report these
        return job
    try:
        with opened(job, may_be_missing=True) as inputs:
            prompts = inputs.prompts_per_epoch()
            before = inputs.dataset.stage.after_step if inputs.dataset else 0
    except ConfigError as e:
        if starting or not isinstance(e.__context__, DataNotFound):
            raise
        warn(f"{job.where(EPOCHS)} cannot be counted without the data; assuming {job.where(STEPS)}")
        return job
    # As in verl, an epoch counts only its full batches.
    whole = prompts - prompts % rl.groups_per_step
    steps = int(round(rl.epochs * whole, 6)) // batch
    if not steps:
        raise ConfigError(
            f"{job.where(EPOCHS)} of {prompts:,} prompts that fit rollout.max_prompt_tokens give "
            f"no step of {batch}: add data or epochs, or lower {job.where('rl.groups_per_step')}"
        )
    why = f"{EPOCHS} = {rl.epochs:g} of {prompts:,} prompts, {batch} a step"
    surplus = _surplus(job, batch, warn, before)
    if surplus:
        steps = max(1, (steps * batch - surplus) // batch)
        why += ", after steps of another size"
    if before:
        steps, why = before + steps, f"{why}, after the {before} steps of earlier stages"
    overridden = (
        job.origins[EPOCHS].source is Source.COMMAND_LINE
        and job.origins[STEPS].source is not Source.COMMAND_LINE
    )
    if job.given(STEPS) and not overridden:
        if job.get(STEPS) != steps:
            warn(f"the shorter of {job.where(STEPS)} and {steps} steps ({why}) applies")
        if job.get(STEPS) <= steps:
            return job
    return job.with_choice(STEPS, steps, why)


def _surplus(job: Resolved, batch: int, warn: Warn, after_step: int = 0) -> int:
    """How many more prompts the stage's sealed steps hold than steps of this `batch` would."""
    if not journaling(job.sections.rollout):
        return 0
    assumed = f"so {EPOCHS} assumes that every step had {batch} prompts"
    stored = StoredRun(job.run_folder.journal, lambda error: warn(f"{error}, {assumed}"))
    return stored.surplus_groups(batch, after_step)
