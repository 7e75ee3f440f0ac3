"""Runs a job in virtual time, with the present router, an earlier one or the baseline."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Coroutine, Sequence
from typing import Any
from unittest import mock

from simulation.virtual_loop import VirtualLoop

from benchmarks import ROOT
from benchmarks.placement.loads import JOBS
from benchmarks.placement.steps import ModelledJob, Outcome

from torchtitan_rl_ft.base.liveness import clock

ARMS = "before", "slime", "after"
BEFORE = "e8fa3920"
"""Its router gave each prompt group to one engine, and moved it only after a fault."""

DRIVER = "14275fcf"
"""This benchmark's code at that commit imports the modules by the names that `BEFORE` has."""

Steps = Sequence[tuple[str, int]]
"""The trouble and the seed of each step. The router is kept, with all that it has learned."""


def measure(
    job: str, lengths: str, trouble: str, seed: int, arm: str, *, later: bool = False
) -> Outcome:
    """A job's first step, or with `later`, the same batch after a calm step with another one."""
    warm_up = [("calm", seed + 500)] if later else []
    return run(job, lengths, [*warm_up, (trouble, seed)], arm)[-1]


def run(job: str, lengths: str, steps: Steps, arm: str) -> list[Outcome]:
    return (_run_before if arm == "before" else _run_here)(job, lengths, steps, arm)


def _run_here(job: str, lengths: str, steps: Steps, arm: str) -> list[Outcome]:
    async def main() -> list[Outcome]:
        modelled = ModelledJob(JOBS[job], lengths, arm)
        return [await modelled.step(*step) for step in steps]

    return in_virtual_time(main())


def in_virtual_time[T](main: Coroutine[Any, Any, T]) -> T:
    with (
        asyncio.Runner(loop_factory=VirtualLoop) as runner,
        mock.patch.object(clock, "source", runner.get_loop().time),
        mock.patch.object(clock, "_last", clock._Tick(0.0, 0.0, bool, None)),
    ):
        return runner.run(main)


def _run_before(*arguments: object) -> list[Outcome]:
    """In a process that imports the package of that commit."""
    with tempfile.TemporaryDirectory() as folder:
        for files in ([BEFORE, "torchtitan_rl_ft"], [DRIVER, "benchmarks", "tests"]):
            archive = subprocess.check_output(["git", "archive", *files], cwd=ROOT)
            subprocess.run(["tar", "-xC", folder], input=archive, check=True)
        command = [sys.executable, "-m", __name__, json.dumps(arguments)]
        env = os.environ | {"PYTHONPATH": folder}
        printed = subprocess.check_output(command, cwd=folder, env=env)
    return [Outcome(**outcome) for outcome in json.loads(printed)]
