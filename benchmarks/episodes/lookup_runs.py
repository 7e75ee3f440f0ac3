"""Runs examples/lookup: in TRL, with kills, and through its scoring script."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.accuracy_under_faults import kills
from benchmarks.common.learning import example_job
from benchmarks.common.learning.record import Run
from benchmarks.episodes.figures import VICTIMS
from benchmarks.versus_trl import trl_side

from examples.lookup.lookup import lookup
from torchtitan_rl_ft.config.derived.model_folder import model_folder, provide_model
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.dialogue import ChatFormat
from torchtitan_rl_ft.task.data.prompt_source import DatasetSource
from torchtitan_rl_ft.task.environments.schemas import json_schema
from torchtitan_rl_ft.task.plugins.protocols import PluginContext

EXAMPLE = Path(__file__).parents[2] / "examples" / "lookup"
CONFIG = str(EXAMPLE / "job.toml")

PLAYING_S = (3.0, 14.0)
"""When episodes run on two cores, counted from the previous commit."""

TUNED = {"per_device_train_batch_size": 1}
"""Where the fastest settings differ from those of trl_side.py; __main__.py lists the others."""


def trl_config(job: Resolved, setup: trl_side.Setup) -> dict[str, Any]:
    limits = {
        "max_tool_calling_iterations": job.get("environment.max_turns") - 1,
        "generation_kwargs": {"max_new_tokens": job.get("environment.max_reply_tokens")},
    }
    options = {**TUNED, **limits, **setup.options, "logging_steps": 1}
    return trl_side.grpo_config(job, replace(setup, options=options), saves=False)


def in_trl(setup: trl_side.Setup, folder: Path, arguments: Sequence[str]) -> Run:
    job, model = _provided(folder, arguments)
    codec, rl = Codec.of(model), job.sections.rl
    context = PluginContext(rl.seed, codec.tokenizer, model)
    source = DatasetSource(job.sections.data, context, 0, environment=job.sections.environment)
    chat, tools = ChatFormat(job.sections, codec, model, lambda text: None), [json_schema(lookup)]
    prompts = source.next(job.get("training.steps") * rl.groups_per_step)
    task = {
        "model": str(model),
        "config": trl_config(job, setup),
        "rows": [{"prompt": chat.messages(p), "answer": p.answer} for p in prompts],
        "prompt_ids": [chat.open(p, chat.messages(p), tools).prompt_ids for p in prompts],
    }
    return trl_side.run_task(setup, folder, "benchmarks.episodes.trl_job", task)


def untrained(folder: Path, arguments: Sequence[str]) -> Run:
    _, model = _provided(folder, arguments)
    return Run([], [], [], [], 0.0, [], scores=_score(model))


def with_kills(folder: Path, arguments: Sequence[str]) -> Run:
    job = example_job.resolved(arguments, CONFIG)
    trace = kills.draw(job.get("rl.seed"), job.get("training.steps"), VICTIMS, PLAYING_S)
    outputs = "--export.final", "true"
    run = example_job.run(folder, arguments, trace, outputs=outputs, config=CONFIG)
    if not run.problems:
        run.scores = _score(folder / "run" / "export")
    return run


def _provided(folder: Path, arguments: Sequence[str]) -> tuple[Resolved, Path]:
    folder.mkdir(parents=True)
    job = example_job.resolved([*arguments, "--job.dump_folder", str(folder / "run")], CONFIG)
    provide_model(job)
    return job, model_folder(job)


def _score(model: Path) -> dict[str, float]:
    env = os.environ | trl_side.ENVIRONMENT | {"OMP_NUM_THREADS": str(len(os.sched_getaffinity(0)))}
    out = subprocess.check_output([sys.executable, EXAMPLE / "score.py", model], env=env, text=True)
    lines = re.findall(r"^(.+): (\d+) of (\d+)$", out, re.MULTILINE)
    return {name: 100 * int(count) / int(rows) for name, count, rows in lines}
