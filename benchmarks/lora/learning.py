"""One run of the example task with LoRA and two kills, scored on rows that it never saw."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.common.learning import example_job
from benchmarks.common.live.trace import TraceFault
from benchmarks.report import Aim
from benchmarks.versus_trl.install import peft_folder

ARGUMENTS = "--lora.rank 16 --optimizer.lr 3e-4 --training.steps 10 --rl.eval_prompts 0"
QUICK = "--training.steps 4 --rl.groups_per_step 2 --rollout.max_response_tokens 8"
VICTIMS = ("trainer-1", "engine-0")
PARTS = ("float32", "bfloat16")
"""The dtype of the engines and of the published weights."""


def measure(folder: Path, dtype: str, overrides: Sequence[str], quick: bool) -> dict[str, Any]:
    arguments = [*ARGUMENTS.split(), *(QUICK.split() if quick else ()), *overrides]
    job, prompts = example_job.resolved(arguments), 10 if quick else 100
    rows = list(dict.fromkeys(Path(job.get("data.path")).read_text().splitlines()))
    train, held_out = folder / "train.jsonl", folder / "held_out.jsonl"
    folder.mkdir(parents=True)
    train.write_text("\n".join(rows[:-prompts]))
    held_out.write_text("\n".join(rows[-prompts:]))
    steps = job.get("training.steps")
    trace = [TraceFault(i * steps // 3, 1.0, victim) for i, victim in enumerate(VICTIMS, 1)]
    own = [f"--data.path={train}", "--rollout.engine_args", json.dumps(["--dtype", dtype])]
    run = example_job.run(folder / "job", arguments, trace, outputs=own)
    figures: dict[str, Any] = {"prompts": prompts}
    if not run.problems:
        path = folder / "job" / "run"
        metrics = map(json.loads, (path / "metrics.jsonl").read_text().splitlines())
        figures["logprob_diff"] = statistics.mean(
            row["logprob_diff/mean"] for row in metrics if row.get("logprob_diff/mean")
        )
        try:
            run.scores = score(path, held_out)
        except subprocess.CalledProcessError:
            run.problems.append("the scorer failed")
    return figures | msgspec.to_builtins(run)


def score(run: Path, rows: Path) -> dict[str, float]:
    command = [sys.executable, str(Path(__file__).with_name("score.py")), str(run), str(rows)]
    env = os.environ | {"PYTHONPATH": str(peft_folder()), "OMP_WAIT_POLICY": "passive"}
    return json.loads(subprocess.check_output(command, env=env).splitlines()[-1])


def aims(part: str, figures: dict[str, Any]) -> dict[str, Aim]:
    scores = figures["scores"]
    return {
        f"points gained, {part}": Aim(scores["adapter"] - scores["base"], 50, at_most=False),
        f"kills, {part}": Aim(len(figures["kills"]), len(VICTIMS), at_most=False),
    }
