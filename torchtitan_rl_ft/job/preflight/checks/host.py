"""Checks of what the roles need from their hosts: GPUs, memory, disk and programs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from torchtitan_rl_ft.base.exit_codes import Transient
from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.config.derived import retention
from torchtitan_rl_ft.config.derived.frozen_models import frozen_preview
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.derived.plugin_spec import CODE
from torchtitan_rl_ft.config.derived.set_rewards import job_reward_specs
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.automatic import on_gpus
from torchtitan_rl_ft.config.planning.fit import shortfalls
from torchtitan_rl_ft.job import transport as job_transport
from torchtitan_rl_ft.job.preflight import cluster, host_check
from torchtitan_rl_ft.job.preflight.devices import require_gpus
from torchtitan_rl_ft.job.preflight.findings import (
    REFUSAL,
    WARNING,
    Finding,
    fact,
    refusal,
    texts,
    warning,
)
from torchtitan_rl_ft.job.preflight.rules.replica_groups import needed_gpus
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.preflight.table import Command
from torchtitan_rl_ft.job.session import Session
from torchtitan_rl_ft.journal.checkpoints import NOT_PINNABLE
from torchtitan_rl_ft.models.hub import is_hub_name
from torchtitan_rl_ft.task.rewards.programs.trial import call_timeout_s, limits_of, sandbox_problem
from torchtitan_rl_ft.weights.transports.choice import small_memory_warning


def gpu_models(start: Start) -> Iterator[Finding]:
    """Refuse old GPUs before any check downloads a file. `cuda` and the survey repeat this."""
    sections = start.job.sections
    if not sections.job.use_gpus or (start.command is Command.CHECK and not start.has_model):
        return
    if not sections.cluster.on_ray:
        problem = host_check.old_gpu_problem(sections)
    else:  # a resumed run has its files, and does not wait for a silent node twice
        problem = None if holds_run(start.job) else cluster.old_gpus(start)
    if problem:
        yield refusal(problem)


def lack_of_gpus(start: Start, problem: str) -> str:
    """Return `problem`, and make it transient if the host has lost GPUs."""
    sections = start.job.sections
    asks = start.this_host and sections.job.use_gpus and not sections.cluster.on_ray
    sign = host_check.missing_gpus() if asks else None
    return Transient(f"{problem}. GPUs may have failed, because {sign}") if sign else problem


def gpu_count(start: Start) -> Iterator[Finding]:
    """Refuse a job, or a role that is started by hand, that needs more GPUs than it sees."""
    try:
        require_gpus(start.job.sections, start.role)
    except ConfigError as e:
        yield refusal(lack_of_gpus(start, str(e)))


def process_group(start: Start) -> Iterator[Finding]:
    """Refuse settings of the trainers that need GPUs, if they have none."""
    if start.role in (None, "trainer"):
        for finding in needed_gpus(start.for_rules):
            yield refusal(lack_of_gpus(start, finding.text))


def memory(start: Start) -> Iterator[Finding]:
    """Warn of roles that may not fit their memory. That is only estimated, so it refuses
    nothing."""
    return map(warning, shortfalls(start.job, start.placed(), start.size))


def cuda(start: Start) -> Iterator[Finding]:
    """Try whether torch and the engines can use this host's GPUs. On Ray, the survey tries those of
    each node instead."""
    sections = start.job.sections
    if start.plan.on_cluster or not sections.job.use_gpus:
        return
    if not visible_gpus():
        sign = host_check.missing_gpus()
        if sign:
            yield warning(f"no GPU is visible, because {sign}")
        return
    found = host_check.gpu_findings(sections)
    if start.command is Command.DOCTOR and not texts(found, REFUSAL):
        yield fact("torch can use the GPUs")
    yield from found


def transport(start: Start) -> Iterator[Finding]:
    """Choose the weight transport, on which the need for disk space depends."""
    job, parameters, small = start.job, None, None
    if not start.is_real and start.size is not None:  # the weights may not be here yet
        parameters = start.size.published
        small = small_memory_warning(job, parameters)
    start.job, start.transport = job_transport.decide(job, Session(job), parameters)
    text = small or start.transport.warning
    if text:
        yield warning(text)


def capacity(start: Start) -> Iterator[Finding]:
    """Choose how many checkpoints the job keeps, and check that it then fits its disk."""
    job = start.job = host_check.within_disk(start.job, start.size)
    if retention.limited_by_disk(job):
        yield fact(
            f"to fit its disk, the job keeps only its {job.get(retention.KEEP)} newest "
            f"checkpoints, including those saved by time; set {retention.KEEP} to keep more"
        )
    yield from host_check.capacity_findings(job, start.size)


def serving(start: Start) -> Iterator[Finding]:
    """What the serving role refuses as it starts."""
    from torchtitan_rl_ft.serving.engines.launch import check_model_folder, interpreter_problem

    sections = start.job.sections
    if not start.plan.generates:
        return
    for group in engine_groups(sections.rollout):
        if is_hub_name(group.model):
            frozen_preview(start.job.run_folder, group)
        elif group.model:
            problem = check_model_folder(Path(group.model))
            if problem:
                yield refusal(f"group {group.name}: {problem}")
    problem = None if start.plan.on_cluster else interpreter_problem(sections.rollout, os.environ)
    if problem:
        yield refusal(problem)


def trainer(start: Start) -> Iterator[Finding]:
    """What a trainer refuses as it starts, apart from its model."""
    job = start.job
    if not start.plan.trains:
        return
    pinned = job.get("checkpoint.async_mode") == "async_with_pinned_mem"
    if pinned and job.get("checkpoint.enable") and not on_gpus(job.values):
        yield refusal(NOT_PINNABLE)
    key = "rl.kl_reference"
    if job.sections.rl.kl_coef and job.get(key) and not os.path.isdir(job.get(key)):
        yield warning(f"{job.where(key)} is not a directory here, and the trainers load it")


def sandbox(start: Start) -> Iterator[Finding]:
    """Check that the `code` reward can run programs here. `doctor` tries that for any job."""
    sections, is_doctor = start.job.sections, start.command is Command.DOCTOR
    is_needed = CODE in job_reward_specs(sections)
    if not (is_needed or is_doctor):
        return
    if is_needed:
        call_timeout_s(start.job)
    problem = sandbox_problem(limits_of(sections.rl))
    if problem:
        yield Finding("", REFUSAL if is_needed else WARNING, problem)
    elif is_doctor and sections.rl.code_sandbox:
        yield fact("the reward code can run programs in its sandbox")
    elif is_doctor:
        yield warning("the reward code lets programs use your files (rl.code_sandbox)")
