"""Runs the checks that `table.py` lists.

A command runs its checks with `require`, or one by one with `selected` and `findings`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job.preflight import key_rules
from torchtitan_rl_ft.job.preflight.findings import FACT, WARNING, Finding, refusal
from torchtitan_rl_ft.job.preflight.folder_errors import describe_error
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.preflight.table import TABLE, Check, Command, Need, Rule


def require(start: Start, need: Need = Need.JOB) -> None:
    """Run the command's checks that read `need`, and print their facts and warnings.

    Raises ConfigError with all refusals, and OSError.
    """
    refusals = []
    for check in selected(start):
        if check.needs is not need:
            continue
        for finding in findings(start, check):
            if finding.severity is FACT:
                start.warnings.tell(finding.text)
            elif finding.severity is WARNING:
                start.warnings.add(finding.text)
            else:
                refusals.append(finding.text)
    if refusals:
        raise ConfigError(dict.fromkeys(refusals))


def selected(start: Start) -> list[Check]:
    """Return the checks of the start's command, in order."""
    command = start.command
    if command is Command.DOCTOR and start.job.sections.cluster.on_ray:
        command |= Command.RAY_DOCTOR
    return [check for check in TABLE if command & check.commands]


def findings(start: Start, check: Check) -> Iterator[Finding]:
    """Run one check, unless it is to be skipped, and note in `start` whether it failed."""
    if start.failed.intersection(check.after):
        start.failed.add(check.name)
        return
    hurried = start.quick or (start.is_real and start.failed)
    if (check.slow and hurried) or (check.here and not start.this_host):
        return
    for found in _attempt(start, check):
        finding = key_rules.judged(found, start.job, continues=start.downloads)
        if finding.refuses:
            start.failed.add(check.name)
        yield replace(finding, name=finding.name or check.name)


def _attempt(start: Start, check: Check) -> Iterator[Finding]:
    """Call a check, and turn its errors into refusals."""
    try:
        if isinstance(check, Rule):
            yield from key_rules.apply([check], start.for_rules)
        else:
            yield from check.find(start)
    except ConfigError as e:
        yield from map(refusal, e.problems)
    except OSError as e:
        if start.is_real:  # it exits with 1, because a restart may help
            raise
        yield refusal(describe_error(start.job, e))
