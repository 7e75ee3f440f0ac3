"""Checks that the `code` reward can run programs on this host."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.plugin_spec import CODE
from torchtitan_rl_ft.config.derived.set_rewards import job_reward_specs
from torchtitan_rl_ft.job.preflight.findings import Finding, fact, warning
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.task.rewards.programs.trial import call_timeout_s, limits_of, sandbox_problem


def findings(start: Start) -> Iterator[Finding]:
    """`doctor` tries the sandbox for any job."""
    sections, is_doctor = start.job.sections, start.command is Command.DOCTOR
    is_needed = CODE in job_reward_specs(sections)
    if not (is_needed or is_doctor):
        return
    if is_needed:
        call_timeout_s(start.job)
    if problem := sandbox_problem(limits_of(sections.rl)):
        yield Finding("", False if is_needed else None, problem)
    elif is_doctor and sections.rl.code_sandbox:
        yield fact("the reward code can run programs in its sandbox")
    elif is_doctor:
        yield warning("the reward code lets programs use your files (rl.code_sandbox)")
