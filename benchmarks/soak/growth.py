"""One long job without faults: what it holds after a tenth of its steps, and after all."""

from __future__ import annotations

import json
import statistics
import time
from pathlib import Path
from typing import Any

from benchmarks.common.live.driver import SUPERVISOR, Job
from benchmarks.report import margin
from benchmarks.soak import usage
from benchmarks.soak.verdicts import judged
from benchmarks.soak.watch import Watch

from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.weights.server.leftovers import user_memory

KEYS = (
    *("--rl.groups_per_step", "2"),
    *("--rl.samples_per_prompt", "2"),
    *("--rl.mode", "async"),
    *("--rl.max_policy_age", "2"),
    *("--rollout.engines", "1"),
    *("--checkpoint.interval", "50"),
    *("--rollout.retain_ttl", "0"),
    *("--fault_tolerance.heartbeat_timeout_ms", "5000"),
)
SAMPLE_EVERY_STEPS = 20
WINDOW_STEPS = 100
"""A figure is the median of so many steps: a checkpoint in the making is no growth."""

MEASURES = ("memory_mb", "descriptors", "threads", "disk_mb")


def run(folder: Path, steps: int) -> dict[str, Any]:
    """Samples go to `folder`/samples.jsonl as they are taken."""
    samples: list[dict[str, Any]] = []
    with Job(folder / "run") as job, open(folder / "samples.jsonl", "w") as file:
        watch = Watch(job)

        def drive() -> None:
            last = steps + SAMPLE_EVERY_STEPS  # every role still runs at the last sample
            job.start("--training.steps", str(last), *KEYS)
            for step in range(SAMPLE_EVERY_STEPS, last, SAMPLE_EVERY_STEPS):
                watch.until_step(step)
                samples.append({"step": step, **_sample(job, watch)})
                print(json.dumps(samples[-1]), file=file, flush=True)
            watch.until_complete(last)

        result = judged(job, drive)
    marks = (steps // 10, steps) if watch.step >= steps else ()
    return result | {
        "restarts": len(watch.roles) - len(set(watch.roles.values())),
        "marks": [mark(step, samples, watch.commits_mono_s) for step in marks],
    }


def _sample(job: Job, watch: Watch) -> dict[str, Any]:
    roles = watch.roles | {job.processes[SUPERVISOR].pid: SUPERVISOR}
    places = {p.name: p for p in job.folder.path.iterdir()} | {"session": job.state}
    if (session := job.session) is not None:
        places["policies in memory"] = (
            user_memory(WeightsSection().memory_folder) / session.path.name
        )
    held = usage.by_role(job.alive(), roles)
    return {"mono_s": time.monotonic(), **held, "disk_mb": usage.disk_mb(places)}


def mark(step: int, samples: list[dict[str, Any]], commits: dict[int, float]) -> dict[str, Any]:
    """Each measure and the step time, over the window that ends at `step`."""
    steps = range(step - WINDOW_STEPS + 1, step + 1)
    window = [s for s in samples if s["step"] in steps]
    times = [commits[s] - commits[s - 1] for s in steps if s in commits and s - 1 in commits]
    found: dict[str, Any] = {
        "step": step,
        "step_ms": {"median": round(1e3 * statistics.median(times), 1)},
        "step_error_ms": round(1e3 * margin(times), 1),
    }
    for measure in MEASURES:
        found[measure] = {
            name: round(statistics.median(s[measure].get(name, 0) for s in window), 2)
            for name in sorted(window[-1][measure])
        }
    first, last = window[0], window[-1]
    found["cpu_ms"] = {
        role: round(1e3 * (used - first["cpu_s"].get(role, 0)) / (last["step"] - first["step"]), 1)
        for role, used in sorted(last["cpu_s"].items())
    }
    return found
