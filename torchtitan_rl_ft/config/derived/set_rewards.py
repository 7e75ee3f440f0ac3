"""The reward of each set of a mixture."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs
from torchtitan_rl_ft.config.sections import RLSection, Sections
from torchtitan_rl_ft.config.sections.data import TrainSet

REWARD_KEY = "rl.reward"

ENVIRONMENT = "environment"
"""The reward that the environment itself gives has this text as both its name and its spec."""


class SetReward(NamedTuple):
    specs: list[str]
    weights: list[float]


def reward_of(rl: RLSection, table: TrainSet) -> SetReward:
    """A set's own functions do not take `rl.reward_weights`."""
    is_own = table.reward != ""
    specs = reward_specs(table.reward if is_own else rl.reward)
    weights = table.reward_weights or ([] if is_own else rl.reward_weights)
    return SetReward(specs, weights or [1.0] * len(specs))


def set_rewards(config: Sections) -> dict[str, SetReward]:
    """By the set's name. A job without `data.sets` has one, whose name is empty."""
    return {table.name: reward_of(config.rl, table) for table in config.data.training_sets}


def job_reward_specs(config: Sections) -> list[str]:
    """The reward functions that the job calls: those of each set in turn."""
    return [spec for each in set_rewards(config).values() for spec in each.specs]


def reward_key(config: Sections, name: str) -> str:
    """The key that has the reward of the set `name`."""
    for i, table in enumerate(config.data.sets):
        if table.name == name and table.reward != "":
            return f"data.sets[{i}].reward"
    return REWARD_KEY


def spec_keys(config: Sections) -> dict[str, str]:
    """For each spec of the job, the first key that has it."""
    sets = reversed(set_rewards(config).items())
    return {spec: reward_key(config, name) for name, own in sets for spec in own.specs}


def with_own_keys(problem: str, keys: Mapping[str, str]) -> str:
    """Put the `spec_keys` into a worker's message, which takes every spec for `rl.reward`'s."""
    for spec, key in keys.items():
        problem = problem.replace(f"{REWARD_KEY} = {spec!r}", f"{key} = {spec!r}")
    return problem


def term_names(specs: Sequence[str]) -> list[str]:
    """The names of one set's functions. A repeated name gets its position, as in `score.2`.

    Other sets do not count, because the name tells whether a function judges the answer.
    """
    names = [PluginSpec.parse(spec).name for spec in specs]
    return [name if names.count(name) == 1 else f"{name}.{i}" for i, name in enumerate(names, 1)]


def reward_names(config: Sections) -> list[str]:
    """The names of the job's reward functions. An environment counts, as it may give a reward."""
    names, playing = [], config.environments
    for name, own in set_rewards(config).items():
        names += term_names([*own.specs, *[ENVIRONMENT] * (name in playing)])
    return list(dict.fromkeys(names))
