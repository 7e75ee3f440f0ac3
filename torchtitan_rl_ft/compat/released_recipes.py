"""Up to 0.2.0, the two math recipes read their problems with `MathProblems` instead of `[data]`.

That plug-in holds out other rows, has another order, and turns answers into text. The recipes'
`[data]` would also hide a job's own `rl.data_source`, and put a template on its own `data.path`.
Jobs that depend on any of this get the released values.

The released recipes for one GPU fixed the engine's share of it. A run that began so keeps that
share, because its kept session would refuse other engine arguments.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.file_paths import folder_of
from torchtitan_rl_ft.config.loading.toml_file import SHIPPED
from torchtitan_rl_ft.config.origins import DEFAULT, Origin, Source
from torchtitan_rl_ft.config.registry import OWN_MODULE
from torchtitan_rl_ft.config.schema.keys import load_schema

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

_FRACTIONS = {"qwen3_gsm8k_1gpu": "0.6", "qwen3_4b_lora_1gpu": "0.75"}
_RECIPES = ("qwen3_8b_math", "qwen3_30b_a3b_math", *_FRACTIONS)
_RELEASED = {
    "rl.data_source": "torchtitan_rl_ft.rollout.tasks.math:MathProblems?path=./data/math.jsonl",
    "rl.reward": "torchtitan_rl_ft.rollout.tasks.math:MathReward",
}
_ADDED = (
    "data.path",
    "data.prompt_template",
    "data.answer_key",
    "data.skip_bad_rows",
    "rl.eval_interval",
)
_READ_ANSWERS = ("rl.reward", "rl.filter", "environment.factory", "environment.agent")


def released_values(job: Resolved) -> Iterator[tuple[str, Any, Origin]]:
    """The keys to replace, with their values and origins. `job` has no derived values yet."""
    section = job.sections.job
    name = Path(section.config_file).stem
    if name in _RECIPES and folder_of(section.config_file).samefile(SHIPPED):
        own = {key for key, origin in job.origins.items() if origin.source is Source.COMMAND_LINE}
    elif section.module == OWN_MODULE and section.config in _RECIPES:
        name, own = section.config, set(filter(job.given, job.origins))
    else:
        return
    if name in _FRACTIONS:
        key, arguments = "rollout.engine_args", ["--mem-fraction-static", _FRACTIONS[name]]
        earlier = _earlier(job)
        if key not in own and earlier and earlier.get(key) == arguments:
            yield key, arguments, Origin(Source.CHOSEN, "the run in this folder began with them")
        return
    if not (why := _reason(job, own)):
        return
    origin = Origin(Source.CHOSEN, f"the recipe's [data] is not used, because {why}")
    for key in _ADDED:
        if key not in own:
            yield key, load_schema().find(key).default, origin
            origin = DEFAULT  # the user reads the reason once
    for key, value in _RELEASED.items():
        if key not in own:
            yield key, value, Origin(Source.FILE, f"{name}.toml of version 0.2.0")


def _earlier(job: Resolved) -> Resolved | None:
    with contextlib.suppress(ConfigError):  # no run is there
        return job.read(job.run_folder.path, only_to_look=True)
    return None


def _reason(job: Resolved, own: set[str]) -> str | None:
    """Why the job needs the released values, if it does. The user has set the keys in `own`."""
    if "rl.data_source" in own:
        return "the job sets rl.data_source"
    earlier = _earlier(job)
    if earlier and not earlier.is_set("rl.data_source") and holds_run(earlier):
        return None  # the run began with the recipe's [data]
    if "data.path" in own:
        return "the job sets data.path"
    if earlier and earlier.is_set("rl.data_source") and not earlier.get("data.path"):
        return "the run in this folder began with rl.data_source"
    if any(key.startswith("data.") or key == "rl.epochs" for key in own):
        return None  # these keys need data.path
    return next((f"the job sets {key}" for key in _READ_ANSWERS if key in own), None)
