"""Fills in the values that follow from the machine and the data, before other checks read them."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from torchtitan_rl_ft.preflight import checks
from torchtitan_rl_ft.preflight.findings import Finding, warnings_of
from torchtitan_rl_ft.preflight.start import Command, Start


def layout(start: Start) -> Iterator[Finding]:
    """Settle the layout of a job on one host. The check of the keys reports an invalid job."""
    if start.job.sections.job.layout != "auto" or checks.check_basics(start.job):
        return
    yield from ()


def steps(start: Start) -> Iterator[Finding]:
    """Turn `rl.epochs` into `training.steps`."""
    if start.job.sections.rl.epochs:
        from torchtitan_rl_ft.preflight.epochs import with_steps  # slow to import

        needs_data = start.command is not Command.CHECK
        start.job = yield from warnings_of(partial(with_steps, start.job, starting=needs_data))
