"""The interface of a recovery strategy, and the job restart that strategies share."""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING, Any, Protocol

import simpy

from benchmarks.simulator.failures import Fault

if TYPE_CHECKING:
    from benchmarks.simulator.job import Job

Steps = Generator[simpy.Event, Any, None]


class Strategy(Protocol):
    """`save_every` is the checkpoint interval in steps. `answer` runs once per fault, as a simpy
    process."""

    name: str
    save_every: int

    def answer(self, job: Job, fault: Fault) -> Steps: ...


def restart_job(job: Job, restart_s: float, *, rollouts_kept: bool) -> Steps:
    """Restart the whole job. A later restart supersedes this one."""
    epoch = job.new_epoch()
    job.job_down()
    yield job.env.timeout(restart_s)
    if epoch == job.epoch:
        job.job_back(rollouts_kept=rollouts_kept)
