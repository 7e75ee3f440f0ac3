"""Runs the checks of `table.py` that read a job's opened inputs."""

from __future__ import annotations

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job.preflight.findings import Warn
from torchtitan_rl_ft.job.preflight.input_checks.opened import Inputs
from torchtitan_rl_ft.job.preflight.table import TABLE, InputCheck


def require(inputs: Inputs, warn: Warn, *names: str) -> None:
    """Run the checks with these names in the table's order, and pass their warnings to `warn`.

    Raises ConfigError with the refusals of the first check that has any.
    """
    for check in TABLE:
        if not (isinstance(check, InputCheck) and check.name in names):
            continue
        refusals = []
        for finding in check.find(inputs):
            if finding.refuses:
                refusals.append(finding.text)
            else:
                warn(finding.text)
        if refusals:
            raise ConfigError(refusals)
