"""Applies the rules on a job's values as a command does, without the checks of its host."""

from dataclasses import dataclass, field

from torchtitan_rl_ft.job.preflight import key_rules
from torchtitan_rl_ft.job.preflight.findings import REFUSAL, WARNING, texts
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob, Machine
from torchtitan_rl_ft.job.preflight.table import KEYS, MISTAKES, WARNINGS, Command


@dataclass(frozen=True)
class Report:
    """The messages of some findings."""

    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @classmethod
    def of(cls, findings):
        findings = list(findings)
        return cls(texts(findings, REFUSAL), texts(findings, WARNING))


def check(job, machine=None, *, starting=False, continues=False, command=Command.RUN):
    """With `starting`, the job's input files must exist. With `continues`, its run is mirrored."""
    checked = CheckedJob(job, machine or Machine(), starting)
    found = key_rules.by_rules(checked, KEYS, command) or key_rules.by_rules(
        checked, MISTAKES, command
    )
    found += key_rules.by_rules(checked, WARNINGS, command)
    return Report.of(key_rules.judged(finding, job, continues=continues) for finding in found)


def mistakes(job, *, continues=False):
    """The mistakes alone, also of a job that other rules refuse."""
    found = key_rules.by_rules(CheckedJob(job, Machine()), MISTAKES)
    return Report.of(key_rules.judged(finding, job, continues=continues) for finding in found)


def check_inputs(job):
    return check(job, command=Command.PREVIEW)


def said_by(rule, job, machine=None, *, starting=False):
    """The messages of one rule."""
    return [finding.text for finding in rule(CheckedJob(job, machine or Machine(), starting))]
