"""The evaluation sets of a job, with their prompts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, cast

from torchtitan_rl_ft.config.derived.evaluation import GREEDY, Sampling, samples_of, sampling_of
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.data.codec import Codec
from torchtitan_rl_ft.plugins.protocols import DataSource, HeldOutSource, Prompt

if TYPE_CHECKING:
    from torchtitan_rl_ft.data.prompt_source import DatasetSource


@dataclass(frozen=True)
class EvaluationSet:
    name: str
    """Empty for the only set of a job without `data.eval_sets`."""

    prompts: Sequence[Prompt]
    samples: int = 1
    sampling: Sampling = GREEDY


def held_out_sets(source: DataSource, config: Sections) -> list[EvaluationSet]:
    """Empty if the job does not evaluate."""
    if not (config.rl.eval_prompts and isinstance(source, HeldOutSource)):
        return []
    sets = []
    for table in config.data.sets:
        if table.name:
            prompts = cast("DatasetSource", source).prompts_of(table.name)
        else:
            prompts = source.held_out(config.rl.eval_prompts)
        samples, sampling = samples_of(config, table), sampling_of(config, table)
        sets.append(EvaluationSet(table.name, prompts, samples, sampling))
    return sets


def evaluation_sets(source: DataSource, config: Sections, codec: Codec) -> list[EvaluationSet]:
    """The held-out sets, without the prompts that training would drop as too long."""
    limit = config.rollout.max_prompt_tokens
    return [
        replace(each, prompts=[p for p in each.prompts if len(codec.encode(p.text)) <= limit])
        for each in held_out_sets(source, config)
    ]
