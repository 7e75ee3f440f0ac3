"""Runs our job on a load, and divides its steps into phases."""

from __future__ import annotations

import contextlib
import json
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.common import step_parts
from benchmarks.common.learning import equal_steps
from benchmarks.common.live.driver import SUPERVISOR, TimedJob
from benchmarks.gpu_step import loads
from benchmarks.gpu_step.figures import GENERATE, PASSES, UPDATE, Part
from benchmarks.soak.watch import Failed, Watch

from torchtitan_rl_ft.base.events.log import Event, Kind

STALL_S = 600.0
"""The longest wait for a step. The first includes the start, with its compiling."""

STOP_S = 20.0

SAMPLES = "rewards and journal"
ENDS = {
    SAMPLES: Kind.SEAL,
    "hand-over to the trainer": "phase forward_backward",
    PASSES: "phase reduce",
    UPDATE: Kind.COMMIT,
    "publish": "serving publish",
    "snapshot and hand-over to the engine": "loading",
    "load and proof": Kind.INSTALL,
}
"""A step begins when the engine has its weights, so it pays for its own publish and snapshot. The
first part includes generation, which `part_of` then sets apart."""

LIKE_ONE_GPU = {
    "fault_tolerance.enable": False,
    "rollout.placement": "colocated",
    "rollout.engines": 1,
}
"""The layout that a job on a CPU does not choose by itself."""


def measure(task: loads.Task, warm_up: int, keys: Sequence[str]) -> Part:
    """Run `warm_up` steps and the timed ones. `keys` are further ones, as SECTION.KEY=VALUE."""
    folder, last = Path(task.folder, "ours"), warm_up + task.steps
    # The job has a step more than it runs, because its last may differ from the others.
    with TimedJob(folder / "run", str(write_job(task, folder, last + 1))) as job:
        watch, started_s = Watch(job, STALL_S), time.monotonic()
        job.start(*(f"--{key}" for key in keys))
        try:
            for step in range(1, last + 1):
                watch.until_step(step)
                print(
                    f"{task.name}: step {step} after {time.monotonic() - started_s:.0f} s",
                    flush=True,
                )
            watch.until(lambda: watch.seen[Kind.INSTALL, None] > last, "the last weights")
        except Failed as e:
            print(job.story(), flush=True)
            return {"keys": list(keys), "problems": [str(e)]}
        part = part_of(job.events(), job.metrics(), range(warm_up + 1, last + 1))
        job.interrupt()
        with contextlib.suppress(subprocess.TimeoutExpired):
            job.processes[SUPERVISOR].wait(STOP_S)
    job.wait_for_none_alive(STOP_S)
    first_s = round(watch.commits_mono_s[warm_up] - started_s, 1)
    return part | {"keys": list(keys), "start_and_warm_up_s": first_s}


def write_job(task: loads.Task, folder: Path, steps: int) -> Path:
    """Write the job's file and its data."""
    load = task.load
    folder.mkdir(parents=True)
    rows = [{"prompt": prompt, "answer": "any"} for prompt in loads.prompts(steps * load.prompts)]
    (folder / "prompts.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    keys = {
        "model.hf_assets_path": task.model,
        "lora.rank": load.lora_rank,
        "data.path": "prompts.jsonl",
        "rl.reward": f"{equal_steps.__file__}:compute_score",
        "rl.groups_per_step": load.prompts,
        "rl.samples_per_prompt": load.samples_per_prompt,
        "rollout.max_response_tokens": load.response_tokens,
        "optimizer.lr": loads.LEARNING_RATE,
        "training.steps": steps,
        # These spare the time and the disk space of what precedes and follows the steps.
        "rl.eval_prompts": 0,
        "export.final": False,
        "recovery.disable_last_saving": True,
        "recovery.exit_signal_handler": False,
        "recovery.checkpoint_interval_in_mins": 0,
    } | ({} if task.on_gpu else LIKE_ONE_GPU)
    path = folder / "job.toml"
    path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))
    return path


def part_of(events: list[Event], metrics: list[dict[str, Any]], steps: range) -> Part:
    """Return the figures of `steps`, which begin after the first."""
    problems = [
        f"{e.kind} of {e.data.get('subject', e.name)}: {e.cause}"
        for e in events
        if e.kind in (Kind.EXIT, Kind.REFUSE)
    ]
    rows = [row for row in metrics if row["step"] in steps]
    from_second = step_parts.seconds(events, ENDS)
    phases = {name: s[steps.start - 2 : steps.stop - 2] for name, s in from_second.items()}
    if problems or not len(rows) == len(phases.get(PASSES, [])) == len(steps):
        return {"problems": problems or ["the events of a step are incomplete"]}
    generate_s = [round(row["engines/generation_s"], 3) for row in rows]
    phases[SAMPLES] = [round(a - b, 3) for a, b in zip(phases[SAMPLES], generate_s, strict=True)]
    shown = ("perf/", "memory/", "logprob_diff/mean", "skipped_samples")
    names = [name for name in rows[-1] if name.startswith(shown)]
    return {
        "phases_s": {GENERATE: generate_s, **phases},
        "response_tokens": [round(row["response_tokens/mean"] * row["samples"]) for row in rows],
        "metrics": {name: [row.get(name) for row in rows] for name in names},
        "problems": [],
    }
