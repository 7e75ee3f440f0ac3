"""The evaluation sets of a job, with their prompts."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import TYPE_CHECKING, cast

from torchtitan_rl_ft.config.derived.evaluation import (
    GREEDY,
    EvalRequest,
    RatedRows,
    Sampling,
    samples_of,
    sampling_of,
)
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.config.sections.data import EvalSet, held_out_count
from torchtitan_rl_ft.rollout.prompt_limits import TOO_LONG_REMEDY, require_text
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import (
    DataSource,
    HeldOutSource,
    Prompt,
    describe_prompt,
)

if TYPE_CHECKING:
    from torchtitan_rl_ft.task.data.prompt_source import DatasetSource

TRAINING_PROMPTS = 100


@dataclass(frozen=True)
class EvaluationSet:
    name: str
    """Empty for the only set of a job without `data.eval_sets` and `data.sets`."""

    prompts: Sequence[Prompt]
    samples: int = 1
    sampling: Sampling = GREEDY
    split: str = "held-out"
    too_long: int = 0
    """The number of prompts that were left out."""

    drops_long: bool = True
    """Whether a prompt that an environment makes too long is left out. Else it is missing."""


def held_out_sets(source: DataSource, config: Sections) -> list[EvaluationSet]:
    """Empty if the job does not evaluate."""
    # From Python 3.12, `isinstance` misses a method that a wrapper provides through __getattr__.
    if not (config.rl.eval_prompts and getattr(source, "held_out", None)):
        return []
    sets = []
    for table in config.data.evaluation_sets:
        if table.name:
            prompts = cast("DatasetSource", source).prompts_of(table.name)
            if not prompts and table.name == table.data_set:
                continue  # the set is too small to hold any out
        else:
            most = config.rl.eval_prompts
            most = most if config.data.has_rows else held_out_count(most)
            prompts = cast(HeldOutSource, source).held_out(most)
        samples, sampling = samples_of(config, table), sampling_of(config, table)
        sets.append(EvaluationSet(table.name, prompts, samples, sampling))
    return sets


def evaluation_sets(
    source: DataSource, config: Sections, codec: Codec, request: EvalRequest | None = None
) -> list[EvaluationSet]:
    """The held-out or the requested sets, without the prompts that the job drops as too long.
    Raises ConfigError."""
    limit, drops, sets = config.rollout.max_prompt_tokens, config.rollout.drop_long_prompts, []
    for each in _requested(source, config, request) if request else held_out_sets(source, config):
        if not config.data.has_rows:
            require_text(each.prompts, codec)
        if each.prompts:
            limit = config.of_set(each.prompts[0].data_set).rollout.max_prompt_tokens
        fits = [len(codec.encode_prompt(p.text)) <= limit for p in each.prompts]
        if not (drops or all(fits)):
            name = describe_prompt(each.prompts[fits.index(False)])
            raise ConfigError(f"{name} has more than {limit} tokens; {TOO_LONG_REMEDY}")
        prompts = list(compress(each.prompts, fits))
        sets.append(replace(each, prompts=prompts, too_long=fits.count(False), drops_long=drops))
    if request and not any(each.prompts for each in sets):
        lower = ", or lower data.max_image_pixels" * bool(getattr(source, "image_count", 0))
        raise ConfigError(f"no prompt fits rollout.max_prompt_tokens = {limit}: raise it{lower}")
    return sets


def _requested(source: DataSource, config: Sections, request: EvalRequest) -> list[EvaluationSet]:
    if request.rated:
        return _training_sets(_rated(cast("DatasetSource", source), request.rated), config)
    sets = [] if request.split == "train" else held_out_sets(source, config)
    if any(each.prompts for each in sets):
        return [replace(each, prompts=_some(each.prompts, request.prompts)) for each in sets]
    if request.split == "held-out":
        raise ConfigError(
            "the job holds out no prompts: use --split train, or set data.eval_path and "
            "rl.eval_prompts"
        )
    drawn = source.next(
        request.prompts or held_out_count(config.rl.eval_prompts) or TRAINING_PROMPTS
    )
    return _training_sets({(p.index, p.text): p for p in drawn}.values(), config)


def _rated(source: DatasetSource, rows: RatedRows) -> Iterable[Prompt]:
    for name, fingerprint in rows.fingerprints.items():
        data = source.sets[name].data
        if data.fingerprint != fingerprint:
            raise ConfigError(f"{data.name} changed while it was read; wait until it is complete")
    return source.rendered(rows.indices)


def _training_sets(prompts: Iterable[Prompt], config: Sections) -> list[EvaluationSet]:
    table = EvalSet(name="")
    samples, sampling = samples_of(config, table), sampling_of(config, table)
    by_set: dict[str, list[Prompt]] = {each.name: [] for each in config.data.training_sets}
    for prompt in prompts:
        by_set[prompt.data_set if config.data.sets else ""].append(prompt)
    return [EvaluationSet(n, own, samples, sampling, "train") for n, own in by_set.items() if own]


def _some(prompts: Sequence[Prompt], most: int | None) -> Sequence[Prompt]:
    """Not the first ones, because a file may be sorted by difficulty."""
    return random.Random(0).sample(prompts, most) if most and most < len(prompts) else prompts
