"""Rules of the evaluation sets and their sampling."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from torchtitan_rl_ft.config.derived.evaluation import GREEDY, samples_of, sampling_of
from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.model_folder import model_errors
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments
from torchtitan_rl_ft.config.errors import ConfigError, near_miss
from torchtitan_rl_ft.config.markers import FOR_EVALUATION
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.config.sections.data import EvalSet, TrainSet
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal, warning
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob
from torchtitan_rl_ft.models.hf_config import read_hf_config
from torchtitan_rl_ft.models.served_model import context_length

SETS, LENGTH, BEST = "data.eval_sets", "rollout.eval_max_response_tokens", "export.best_set"
TEMPERATURE = "rl.eval_temperature"
TRUNCATION = ("rl.eval_top_p", "rl.eval_top_k")


def problems(job: CheckedJob) -> Iterator[Finding]:
    """Check the tables of `data.eval_sets`, the set that picks the best model, and repeated greedy
    samples."""
    resolved, config = job.resolved, job.resolved.sections
    names = [table.name for table in config.data.eval_sets]
    for i, table in enumerate(config.data.eval_sets):
        for problem in _table_problems(table, names[:i]):
            yield refusal(f"{SETS}[{i}] {problem} ({resolved.origins[SETS]})")
    for key in ("data.eval_path", "data.eval_split"):
        if names and resolved.get(key) and not config.data.sets:
            yield job.broken(f"{SETS} replaces this key; move it into a table", key)
    if config.data.sets:
        names = [table.name for table in config.data.evaluation_sets]
    best = resolved.get(BEST)
    if best and best not in names:
        owner = "data.sets" if config.data.sets and not config.data.eval_sets else SETS
        yield job.broken(f"{owner} has no set of this name", BEST, hint=near_miss(best, names))
    if any(
        samples_of(config, t) > 1 and sampling_of(config, t) == GREEDY
        for t in config.data.evaluation_sets
    ):
        keys = (TEMPERATURE, "rl.eval_top_k", "rollout.temperature", "rollout.top_k")
        yield job.broken(
            "a greedy evaluation gives the same response each time; sample it, or ask for one "
            "response per prompt",
            *filter(resolved.is_set, keys),
        )


def naming_problems(table: EvalSet | TrainSet, earlier: list[str]) -> Iterator[str]:
    """Those of a table's name, and of the keys that name its prompt."""
    if not re.fullmatch(r"[\w.-]{1,64}", table.name):
        yield f"needs a name of up to 64 letters, digits, '.', '_' and '-', not {table.name!r}"
    elif table.name in earlier:
        yield f"repeats the name {table.name!r}"
    if table.prompt_key and table.prompt_template:
        yield "has a prompt_template, which names the prompt's columns; unset its prompt_key"


def _table_problems(table: EvalSet, earlier: list[str]) -> Iterator[str]:
    yield from naming_problems(table, earlier)
    for key in ("prompts", "samples_per_prompt"):
        if getattr(table, key) < 0:
            yield f"has {key} = {getattr(table, key)}, which must not be negative"
    for key in ("subset", "prompt_key", "prompt_template", "answer_key"):
        if getattr(table, key) and not (table.path or table.split):
            yield f"is held out of data.path, so its {key} has no effect; give it a path or split"


def mistakes(job: CheckedJob) -> Iterator[Finding]:
    """Find a set that is to pick the best model, in a job that keeps none."""
    resolved, key = job.resolved, "export.best"
    if resolved.get(BEST) and not (resolved.get(key) or resolved.given(key)):
        yield job.mistake(f"no best model would be kept; set {key}", BEST, key)


def warnings(job: CheckedJob) -> Iterator[Finding]:
    """Warn of evaluation keys that have no effect, because nothing is evaluated or sampling is
    greedy."""
    resolved, config = job.resolved, job.resolved.sections
    unused = {}
    if not config.rl.eval_prompts:
        unused |= dict.fromkeys(load_schema().marked(FOR_EVALUATION), "rl.eval_prompts")
    elif all(sampling_of(config, table) == GREEDY for table in config.data.evaluation_sets):
        unused |= dict.fromkeys(TRUNCATION, TEMPERATURE)
    for key, cause in unused.items():
        if resolved.given(key) and resolved.get(key):
            yield warning(f"{resolved.where(key)} has no effect with {resolved.where(cause)}")


def require_context(resolved: Resolved, model: Path) -> None:
    """Refuse an evaluation whose longer responses do not fit the engines' context.

    An engine would reject the prompts, which would count as wrong. Raises ConfigError.
    """
    rollout = resolved.sections.rollout
    if rollout.eval_max_response_tokens <= rollout.max_response_tokens:
        return
    for group in (g for g in engine_groups(rollout) if g.engines and takes_versions(g)):
        arguments = SGLangArguments.if_readable([*rollout.engine_args, *group.engine_args])
        if arguments is None:
            continue
        given = arguments.context_length()
        with model_errors(resolved):
            context = given or context_length(read_hf_config(model))
        if context < rollout.longest_sample:
            limit = "--context-length in engine_args" if given else "the model's context"
            raise ConfigError(
                f"an evaluation needs {rollout.longest_sample} tokens, but {limit} is {context}: "
                f"lower {resolved.where(LENGTH)} or {resolved.where('rollout.max_prompt_tokens')}"
            )
