"""How the responses of an evaluation set are sampled."""

from __future__ import annotations

from typing import NamedTuple

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.config.sections.data import EvalSet


class Sampling(NamedTuple):
    temperature: float
    top_p: float
    top_k: int


GREEDY = Sampling(0.0, 1.0, 1)


def samples_of(config: Sections, table: EvalSet) -> int:
    return table.samples_per_prompt or config.rl.eval_samples_per_prompt


def sampling_of(config: Sections, table: EvalSet) -> Sampling:
    rl, rollout = config.rl, config.rollout
    default = rollout.temperature if samples_of(config, table) > 1 else 0.0
    sampling = Sampling(
        default if rl.eval_temperature is None else rl.eval_temperature,
        rl.eval_top_p or rollout.top_p,
        rl.eval_top_k or rollout.top_k,
    )
    return GREEDY if sampling.temperature == 0 or sampling.top_k == 1 else sampling
