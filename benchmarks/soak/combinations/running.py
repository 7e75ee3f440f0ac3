"""Runs one job of the plan, and its twin without faults."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from benchmarks.common.live.driver import Job
from benchmarks.soak.combinations import outcome
from benchmarks.soak.combinations.plan import STEPS, STRUCK_AFTER, Combination
from benchmarks.soak.verdicts import judged
from benchmarks.soak.watch import Watch

import stretching
from calling_model import save_tokenizer
from cluster_job import ClusterJob
from host_faults import EndlessJob
from moe_models import make_moe
from ray_hosts import RayHosts
from sample_digests import DUMPS
from strength import IN_SERVICE
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.jsonl import JsonlTail
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.events.processes import Processes
from torchtitan_rl_ft.files import write_atomic
from torchtitan_rl_ft.models.tiny import make_tiny_model
from wrapped_models import make_wrapped

ALL_PROMPTS = 10_000
LOADING = ("starting", "warm_up", "attach")


def run(combination: Combination, folder: Path) -> dict[str, Any]:
    model = make_model(combination, folder / "model")
    keys = [*combination.keys, *DUMPS, f"--model.hf_assets_path={model}"]
    with _job(folder, on_ray=combination.has("Ray")) as job:
        stretching.stretch(job.folder.path, **combination.stretches)
        job.start(*keys, *combination.fault_keys)
        result = judged(
            job,
            lambda: _drive(job, len(combination.faults), standby=not combination.has("no standby")),
        )
    problems = result["problems"]
    if not problems["ended"] and not problems["hung"]:
        problems["hung"] += outcome.deadlocks(job.events())
        if late := result["groups_too_old"]:
            problems["samples"].append(f"{late} prompt groups were generated again for their age")
        problems |= outcome.problems(job, combination, model)
        if combination.has_twin:
            result["from_twin"], problems["twin"] = _compare(job, combination, keys, model)
    injected = outcome.injected(job.events())
    return result | {"levels": combination.levels, "injected": len(injected)}


def make_model(combination: Combination, folder: Path) -> Path:
    if combination.has("dense"):
        make_tiny_model(folder, 0)
    elif combination.has("wrapped"):
        make_wrapped(folder, "qwen3_5_text")
    else:
        make_moe(folder)
    if combination.has("episodes"):
        save_tokenizer(folder)  # with a chat template
    return folder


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
        run = folder / "run"
        folder.mkdir(exist_ok=True)
        env = stretching.environment(run, str(ROOT)) | {"GATE": str(folder / "gate")}
        if on_ray:
            job = _JobOnRay(stack.enter_context(RayHosts(folder, 2, gpus=6, cpus=8, env=env)))
        else:
            job = Job(run)
        job.env |= env
        job.watch_interval_s = 2.0  # looking for its processes takes CPU time from the job
        _hold_rewards(job, True)
        yield stack.enter_context(job)


def _hold_rewards(job: Job, held: bool) -> None:
    gate, size = Path(job.env["GATE"]), 0 if held else ALL_PROMPTS
    if not gate.exists() or gate.stat().st_size != size:
        write_atomic(gate, bytes(size))


def _drive(job: Job, faults: int = 0, *, standby: bool = False) -> None:
    """Take the job to its end. Raises Failed.

    A tiny job could end before a process has started. So rewards wait for starting processes before
    the faults, and again once the job has trained a step after them.
    """
    watch, processes = Watch(job), Processes()
    events = JsonlTail(job.folder.events, parse=ev.decode_line)

    def paced_to(step: int) -> bool:
        for event in events:
            processes.add(event)
        if watch.step > STRUCK_AFTER:
            _hold_rewards(job, watch.seen[Kind.CHAOS, "inject"] < faults or _starting(processes))
        elif watch.step == STRUCK_AFTER:
            _hold_rewards(job, False)
        else:  # a standby may start only after the first step
            absent = standby and watch.step > 0 and "standby-0" not in processes.roles
            _hold_rewards(job, absent or _starting(processes))
        return watch.step >= step

    for step in range(1, STEPS + 1):
        watch.until(lambda step=step: paced_to(step), f"step {step}")
    _hold_rewards(job, False)
    watch.until_complete(STEPS)


def _starting(processes: Processes) -> bool:
    trainers = [p for name, p in processes.roles.items() if name.startswith("trainer")]
    return (
        not trainers
        or any(p.state != "up" or p.phase in LOADING for p in trainers)
        or any(p.state == "starting" for n, p in processes.roles.items() if n.startswith("standby"))
        or any(p.state not in (*IN_SERVICE, "lent") for p in processes.engines.values())
    )


def _compare(
    job: Job, combination: Combination, keys: list[str], model: Path
) -> tuple[float | None, list[str]]:
    """The twin runs on one host and is not stretched, because neither may change a result."""
    with _job(job.folder.path.parent / "twin", on_ray=False) as twin:
        twin.start(*keys)
        found = judged(twin, lambda: _drive(twin))["problems"]
    if failures := [f"the twin: {line}" for lines in found.values() for line in lines]:
        return None, failures
    return outcome.against_twin(job, twin, model, combination.groups)
