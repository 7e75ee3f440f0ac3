"""Runs one job of the plan, and its twin without faults."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from benchmarks.common.live.driver import Job
from benchmarks.soak.combinations import inputs, outcome
from benchmarks.soak.combinations.course import Course
from benchmarks.soak.combinations.plan import Combination
from benchmarks.soak.verdicts import judged

import stretching
from cluster_job import ClusterJob
from host_faults import EndlessJob
from ray_hosts import RayHosts


def run(combination: Combination, folder: Path) -> dict[str, Any]:
    keys, model = inputs.write(combination, folder), folder / inputs.MODEL
    with _job(folder, on_ray=combination.has("Ray")) as job:
        result = judged(job, Course(job, combination, keys).with_faults)
    problems = result["problems"]
    if not problems["ended"] and not problems["hung"]:
        problems["hung"] += outcome.deadlocks(job.events())
        if late := result["groups_too_old"]:
            problems["samples"].append(f"{late} prompt groups were generated again for their age")
        problems |= outcome.problems(job, combination, model)
        if combination.has_twin:
            result["from_twin"], problems["twin"] = _compare(job, combination.twin, model)
    injected = outcome.injected(job.events())
    return result | {"levels": combination.levels, "injected": len(injected)}


class _JobOnRay(EndlessJob):
    start = ClusterJob.start

    def left(self, within_s: float = 0.0) -> list[str]:
        try:
            self.wait_for_empty_hosts()
        except AssertionError as e:
            return [str(e)]
        return []


@contextlib.contextmanager
def _job(folder: Path, *, on_ray: bool) -> Generator[Any]:
    with contextlib.ExitStack() as stack:
        run, config = folder / "run", str(folder / inputs.JOB_FILE)
        env = stretching.environment(run, str(ROOT)) | {"GATE": str(folder / "gate")}
        if on_ray:
            job = _JobOnRay(stack.enter_context(RayHosts(folder, 2, gpus=7, cpus=8, env=env)))
            job.config = config
        else:
            job = Job(run, config)
        job.env |= env | {"OMP_NUM_THREADS": "1"}
        job.watch_interval_s = 2.0  # looking for its processes takes CPU time from the job
        yield stack.enter_context(job)


def _compare(job: Job, plain: Combination, model: Path) -> tuple[float | None, list[str]]:
    keys = inputs.write(plain, folder := job.folder.path.parent / "twin")
    with _job(folder, on_ray=False) as twin:
        found = judged(twin, Course(twin, plain, keys).without_faults)["problems"]
    if failures := [f"the twin: {line}" for lines in found.values() for line in lines]:
        return None, failures
    return outcome.against_twin(job, twin, model, plain)
