"""Derives the job that evaluates from the one that trains. It keeps the task, and gets the defaults
for everything else, so that it fits this host and shares no output or service with the run."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.config.derived.frozen_models import frozen_folder
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.planning.engine_sharding import SHARDING_OPTIONS
from torchtitan_rl_ft.config.planning.placement import DEVICE_OPTIONS
from torchtitan_rl_ft.config.resolve import Resolved, resolve_overrides
from torchtitan_rl_ft.config.sections.data import TrainSet
from torchtitan_rl_ft.models.files import has_weights
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response

# Each pattern matches the beginning of "section.key".
_KEPT = re.compile(
    r"(model|environment)\.|data\.(?!shuffle)|job\.use_gpus|training\.steps"
    r"|rl\.(data_source|seed|reward|check_reward|judge_by|isolate_|max_prompt_|samples_|groups_)"
    r"|rl\.(code_|eval_(?!interval))"
    r"|rollout\.(temperature|top_|stop|max_|drop_|eval_|engine_|health_|stream_|\w+_timeout)"
    r"|recovery\.allowed_stall_s"
    r"|recovery\.(role_|phase_timeout_s|fork_server|storage_|rank_silence_|batch_wait_|below_|parked_)"
)
_KEPT_IF_TYPED = re.compile(r"rollout\.groups|observability\.status_|data\.shuffle")
_READ_BEFORE = re.compile(
    r"job\.(config|module|dump_)|lora\.adapter_|rl\.teacher$|rollout\.engines"
)
_SAMPLES = "rl.eval_samples_per_prompt"
_LENIENT_IN_RECIPES = "rollout.max_prompt_tokens", "data.chat_template_kwargs"
"""A recipe's values neither drop prompts nor are refused, so they must not become the user's."""
_SAMPLING = re.compile(r"rl\.eval_(samples|temperature|top_)|rollout\.eval_")

_LAYOUT_OPTIONS = (*DEVICE_OPTIONS, *SHARDING_OPTIONS)
_GPU_OPTIONS = re.compile(r"backend|cuda|mem-fraction|kv-cache-dtype|memory-saver")


def no_reward(prompt: Prompt, response: Response) -> float:
    """Stands in for the reward of a job that has only a teacher."""
    return 0.0


def evaluating(job: Resolved, folder: Path, typed: Collection[str], *, held_out: bool) -> Resolved:
    """The job to run in `folder`. `typed` has the keys on this command line."""
    blank = resolve_overrides([Override("job.dump_folder", str(folder))])
    values, origins = blank.values, dict(blank.origins)
    for path, origin in job.origins.items():
        section, _, key = path.partition(".")
        kept = _KEPT.match(path) or section in job.extra
        if path in typed:
            kept = kept or _KEPT_IF_TYPED.match(path)
        elif _SAMPLING.match(path):
            kept = held_out
        if kept:
            values[section][key], origins[path] = job.get(path), origin
        elif path in typed and not _READ_BEFORE.match(path):
            say(f"warning: {job.where(path)} has no effect on an evaluation")
    _warn_of_own_values(job, typed)
    task = Resolved(values, origins)
    chosen = _own_values(task) | _engines(job, typed)
    if job.sections.rl.teacher and not job.sections.rl.reward:
        sets_task = job.sections.environment.sets_task
        chosen["rl.reward"] = [] if sets_task else f"{__name__}:{no_reward.__name__}"
    for path in _LENIENT_IN_RECIPES:
        if job.given(path) and not job.is_own(path):
            chosen[path] = job.origins[path].raised_from or job.get(path)
    if _SAMPLES in typed and task.get("data.eval_sets"):
        chosen["data.eval_sets"] = [
            t | {"samples_per_prompt": 0} for t in values["data"]["eval_sets"]
        ]
    for path, value in chosen.items():
        if path == _SAMPLES or not (path in typed and task.given(path)):
            task = task.with_choice(path, value, "for an evaluation")
    return task.with_overrides([])  # derives the automatic values


def _warn_of_own_values(job: Resolved, typed: Collection[str]) -> None:
    """Name the sets for which the user's own table overrides a key of the command line."""
    for table in (TrainSet(**written) for written in job.get("data.sets")):
        own = {f"{section}.{key}" for section, keys in table.replacements.items() for key in keys}
        if table.reward != "":
            own.add("rl.reward")
        for path in sorted(own.intersection(typed)):
            say(f"warning: {path} has no effect on the data set {table.name}, which has its own")


def _own_values(task: Resolved) -> dict[str, Any]:
    rl, rollout = task.sections.rl, task.sections.rollout
    values: dict[str, Any] = {
        _SAMPLES: rl.eval_samples_per_prompt,
        "job.layout": "auto",
        "training.seq_len": rollout.longest_sample,
        "rollout.debug_mode": "rollout_only",
        "rollout.save_debug_rollout_data": "unused/{rollout_id}",
        "rollout.weight_transport": "disk",
        "observability.status_page": task.given("observability.status_port"),
    }
    if not task.is_set(_SAMPLES):
        temperature = rollout.temperature if rl.eval_temperature is None else rl.eval_temperature
        if temperature and (rl.eval_top_k or rollout.top_k) != 1:
            values[_SAMPLES] = rl.samples_per_prompt
            values["rl.eval_temperature"] = temperature
    return values


def _engines(job: Resolved, typed: Collection[str]) -> dict[str, Any]:
    """One engine for each judge. The planner gives the other GPUs to the model."""
    rollout, teacher = job.sections.rollout, job.sections.rl.teacher
    if teacher:
        say(f"not starting the teacher; if a reward asks {teacher!r}, add --rl.teacher ''")
    policy = next((g.engine_args for g in rollout.groups if g.role == "regular"), [])
    tables: list[dict[str, Any]] = [{"name": "policy", "engine_args": _portable(policy)}]
    if "rollout.engines" in typed:
        tables[0]["engines"] = rollout.engines
    for group in rollout.groups:
        if group.role == "frozen" and group.name != teacher:
            kept = frozen_folder(job.run_folder, group)
            model = str(kept) if has_weights(kept) else group.model
            words = group.engine_args if len(visible_gpus()) > 2 else _portable(group.engine_args)
            tables.append(dict(name=group.name, role="frozen", model=model, engine_args=words))
    return {"rollout.engine_args": _portable(rollout.engine_args), "rollout.groups": tables}


def _portable(words: Sequence[str]) -> list[str]:
    """SGLang's arguments, without those that need the GPUs for which the job was written."""
    kept, skips = [], False
    for word in words:
        if word.startswith("--"):
            name = word.partition("=")[0]
            skips = any(option.startswith(name) for option in _LAYOUT_OPTIONS)
            skips = skips or (_GPU_OPTIONS.search(name) and not visible_gpus())
        if not skips:
            kept.append(word)
    return kept
