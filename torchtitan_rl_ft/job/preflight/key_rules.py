"""Applies the rules of `table.py` to a job's values.

A start runs them like its other checks. The checks that settle values also try them on jobs that
they only consider, such as one with another layout.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.planning.layout.choices import earlier_job
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.findings import MISTAKE, REFUSAL, WARNING, Finding
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob, Machine
from torchtitan_rl_ft.job.preflight.table import KEYS, MISTAKES, TABLE, Command, Rule


def judged(finding: Finding, job: Resolved, *, continues: bool = False) -> Finding:
    """Turn a mistake into a warning if the run already has it, and else into a refusal.

    Args:
        continues: The job continues a run that is not in its folder yet, but in the mirror.
    """
    if finding.severity is not MISTAKE:
        return finding
    is_old = continues or (holds_run(job) and job.keeps(earlier_job(job), *finding.keys))
    return replace(finding, severity=WARNING if is_old else REFUSAL)


def by_rules(job: CheckedJob, name: str, command: Command = Command.RUN) -> list[Finding]:
    """Return what the command's rules with this name find in a job. Mistakes are not judged."""
    rules = [rule for rule in _rules() if rule.name == name and command in rule.commands]
    return list(apply(rules, job))


def problems(job: Resolved, *, starting: bool = False) -> list[Finding]:
    """Return the refusals of the job's values. If it is `starting`, its input files must exist."""
    return by_rules(CheckedJob(job, Machine(), starting), KEYS)


def layout_problems(job: Resolved) -> Iterator[Finding]:
    """Yield those of `problems` that another layout of the job may not have."""
    return apply((rule for rule in _rules() if rule.of_layout), CheckedJob(job, Machine()))


def can_open_inputs(job: Resolved) -> bool:
    """Whether the rules accept the keys of the model, the data, the environment and the plug-ins.

    Checks that open the data before the rules have run ask this, and leave the refusal to them.
    """
    checked = CheckedJob(job, Machine())
    if by_rules(checked, KEYS, Command.PREVIEW):
        return False
    mistakes = by_rules(checked, MISTAKES, Command.PREVIEW)
    return not any(judged(finding, job).refuses for finding in mistakes)


def _rules() -> Iterator[Rule]:
    return (check for check in TABLE if isinstance(check, Rule))


def apply(rules: Iterable[Rule], job: CheckedJob) -> Iterator[Finding]:
    """Yield the findings of those rules that apply to the job."""
    for rule in rules:
        if not rule.of_training or job.plan.trains:
            yield from rule.find(job)
