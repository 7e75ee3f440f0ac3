"""The ranges that keys declare in their annotations, for the sections that a command reads."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.job.preflight.findings import Finding
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob


def of_all_keys(job: CheckedJob) -> Iterator[Finding]:
    return job.declared_ranges()


def of_inputs(job: CheckedJob) -> Iterator[Finding]:
    """`preview` shows the data of a job whose other sections are still wrong."""
    return job.declared_ranges("data", "rl", "environment")


def of_weights(job: CheckedJob) -> Iterator[Finding]:
    """On one host, `doctor` also examines a job that is invalid, unless [weights] is."""
    return job.declared_ranges("weights")
