"""Loads a job's reward functions, and combines their scores into one reward for each response.

`open_rewards` divides the functions of `rl.reward` among pools of workers: the user's share one,
and the built-in ones another. `WeightedRewards.judge` then scores the responses of one prompt with
all of them, and takes the weighted sum. A job calls it from `rollout/judging.py`, while the checks
of the reward (in `preview`, `check` and at a job's start) call it directly.

The sets of a mixture share those pools, and each prompt is scored by the functions of its set.

A *spec* is an entry of `rl.reward`, such as `file.py:name?option=1`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.base.concurrency.tasks import all_or_none
from torchtitan_rl_ft.config.derived.plugin_spec import CODE, PluginSpec
from torchtitan_rl_ft.config.derived.set_rewards import (
    ENVIRONMENT,
    job_reward_specs,
    set_rewards,
    spec_keys,
    term_names,
)
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import RLSection, Sections
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt, Response, describe_prompt
from torchtitan_rl_ft.task.plugins.retries import SHORT_WAIT_S, Retries
from torchtitan_rl_ft.task.rewards.functions import RewardWorkers, WorkerSettings
from torchtitan_rl_ft.task.rewards.programs.trial import call_timeout_s, limits_of, require_sandbox
from torchtitan_rl_ft.task.rewards.scores import Score, weighted_sum
from torchtitan_rl_ft.task.rewards.scoring import RewardSet

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

MAX_BUILT_IN_WORKERS = 8

Given = Sequence[Mapping[str, Score]]
"""For each response, the scores that the environment's worker has already computed, by spec."""


@dataclass(frozen=True)
class Term:
    """One reward function with its weight, as a term of the weighted sum."""

    name: str
    """The name in the function's metrics, as in `rewards/NAME/mean`. It is unique in its set."""

    spec: str
    convention: str
    """The framework whose arguments it gets, or ENVIRONMENT if it runs in the episode's worker."""

    weight: float = 1.0


@dataclass(frozen=True)
class Judged:
    """Holds the result of scoring the responses of one prompt."""

    rewards: list[float]
    """The total reward of each response, or NaN if the response is unscored."""

    scores: dict[str, list[Score]]
    """The unweighted scores that each function gave the responses, by the name of its term."""


class WeightedRewards:
    """Scores responses with all reward functions of a job, and sums the weighted scores.

    Create it with `open_rewards`, and close it when the job ends.

    Args:
        terms: The functions, in the order of `rl.reward`.
        sets: Call the functions that do not run in the environment's workers.
        optional: True if the job can learn without rewards, because it has a teacher. A training
            group in which no response gets a reward then trains with rewards of 0.

    Attributes:
        by_set: In a mixture, the rewards of each of its sets, by name. `terms` is then empty, and
            `sets` has those of all.
    """

    def __init__(self, terms: list[Term], sets: list[RewardSet], *, optional: bool = False) -> None:
        self.terms, self.sets, self._optional = terms, sets, optional
        self.by_set: dict[str, WeightedRewards] = {}

    def of(self, prompt: Prompt) -> WeightedRewards:
        """Return the rewards that score `prompt`. Raises ConfigError if the job lacks its set."""
        if self.by_set and prompt.data_set not in self.by_set:
            raise ConfigError(
                f"data.sets has no set {prompt.data_set!r}, whose reward {describe_prompt(prompt)} "
                "needs; restore the set"
            )
        return self.by_set.get(prompt.data_set, self)

    async def judge(
        self,
        prompt: Prompt,
        responses: Sequence[Response],
        given: Given = (),
        *,
        held_out: bool = False,
        retries: Retries | None = None,
        positions: Sequence[int] = (),
    ) -> Judged:
        """Score the responses of one prompt with every function, and sum the weighted scores.

        A function that returns None for a response is left out of that sum. The reward is NaN if
        all functions return None, or if one of them fails. The caller then applies `Score.penalty`.
        It is also NaN if `code` returns None, since no function may train on such a row.

        Args:
            prompt: The prompt of the responses.
            responses: The responses to score.
            given: The scores that the environment's workers have computed for the responses.
            held_out: True in an evaluation.
            retries: Repeats failed calls. Without it, the first failure is final.
            positions: The responses' positions in their group, if they are only a part of it.

        Raises:
            CallsKeepFailing: The wait for failed calls has reached its limit.
        """
        own = self.of(prompt)
        if own is not self:
            return await own.judge(
                prompt, responses, given, held_out=held_out, retries=retries, positions=positions
            )
        placed = dict(zip(positions or range(len(responses)), responses, strict=True))
        found = await all_or_none(each.scores(prompt, placed, retries) for each in self.sets)
        rows = []
        for n, i in enumerate(placed):
            by_spec = dict(given[n]) if given else {}
            for of_set in found:
                by_spec |= of_set[i]
            rows.append([by_spec.get(term.spec, Score()) for term in self.terms])
        weights = [term.weight for term in self.terms]
        needed = [n for n, term in enumerate(self.terms) if term.spec == CODE]
        rewards = [
            math.nan if any(row[n].value is None for n in needed) else weighted_sum(row, weights)
            for row in rows
        ]
        if self._optional and not held_out and not any(map(math.isfinite, rewards)):
            rewards = [math.nan if any(score.error for score in row) else 0.0 for row in rows]
        return Judged(rewards, {t.name: [row[n] for row in rows] for n, t in enumerate(self.terms)})

    async def close(self) -> None:
        """Close all workers, even if closing one of them raises."""
        async with contextlib.AsyncExitStack() as stack:
            for workers in dict.fromkeys(each.workers for each in self.sets):
                stack.push_async_callback(workers.close)


def allows_overlap(rl: RLSection) -> bool:
    """Return whether calls of the user's rewards may run at the same time."""
    return rl.reward_workers > 1 or rl.reward_concurrency > 1 or rl.isolate_rewards


def rescored_specs(config: Sections, hosted: Collection[str] = ()) -> list[str]:
    """Return the rewards that can score a stored response again, and may have changed unseen: the
    user's own, without the `hosted` ones, which need an episode's instance."""
    specs = (spec for spec in job_reward_specs(config) if spec not in hosted)
    return [spec for spec in specs if not loading.is_built_in(PluginSpec.parse(spec))]


def reward_turn(rl: RLSection) -> asyncio.Lock | None:
    """Return a lock for the calls of the user's rewards, or None if the user allows overlap."""
    return None if allows_overlap(rl) else asyncio.Lock()


async def open_rewards(
    resolved: Resolved,
    context: PluginContext,
    warn: Callable[[str], None],
    step: Callable[[], int] = lambda: 0,
    *,
    given: Collection[str] | Mapping[str, Collection[str]] = (),
    turn: asyncio.Lock | None = None,
    epochs_per_step: float = 0.0,
    images: Path | None = None,
) -> WeightedRewards:
    """Start the workers of the job's rewards, which import their functions.

    Args:
        resolved: The job's configuration.
        context: The argument for the constructors of reward classes.
        warn: Shows the user advice about the functions.
        step: Returns the last committed step, which functions of some frameworks receive.
        given: The specs that the environment's workers compute, for all sets or by set. They are
            not loaded here.
        turn: The environment's `reward_turn`, if its workers compute rewards.
        epochs_per_step: The share of the data that one step uses, or 0 if that is unknown.
        images: The folder with the data's images, if it has any.

    Raises:
        ConfigError: A function cannot be imported or called.
    """
    rl = resolved.sections.rl
    wanted = set_rewards(resolved.sections)
    hosted = {n: given.get(n, ()) if isinstance(given, Mapping) else given for n in wanted}
    settings = WorkerSettings(
        timeout_s=rl.reward_timeout_s,
        workers=rl.reward_workers or 1,
        concurrency=rl.reward_concurrency,
        args=_slime_args(resolved, context),
        keys=spec_keys(resolved.sections),
        step=step,
        warn=warn,
        close_timeout_s=resolved.sections.rollout.cleanup_timeout,
        overtime_s=min(SHORT_WAIT_S, resolved.sections.environment.outage_timeout_s),
        epochs_per_step=epochs_per_step,
        images=images,
        turn=turn or reward_turn(rl),
    )
    to_load = list({s: None for n, own in wanted.items() for s in own.specs if s not in hosted[n]})
    if CODE in to_load:
        await asyncio.to_thread(require_sandbox, limits_of(rl))
    pools = [RewardWorkers(s, context, own) for s, own in _pools(to_load, resolved, settings)]
    loaded: dict[str, str] = {}
    async with contextlib.AsyncExitStack() as stack:
        for pool in pools:
            stack.push_async_callback(pool.close)
            await pool.start()
            loaded |= pool.conventions
        stack.pop_all()
    shared = functools.cache(RewardSet)
    by_set = {}
    for name, own in wanted.items():
        extra = [ENVIRONMENT] * (ENVIRONMENT in hosted[name])
        conventions = loaded | dict.fromkeys(hosted[name], ENVIRONMENT)
        called_here = [spec for spec in dict.fromkeys(own.specs) if spec not in hosted[name]]
        every, weights = [*own.specs, *extra], [*own.weights, *[1.0] * len(extra)]
        weighted = zip(term_names(every), every, weights, strict=True)
        terms = [Term(called, spec, conventions[spec], w) for called, spec, w in weighted]
        used = ((p, tuple(s for s in called_here if s in p.specs)) for p in pools)
        sets = [shared(pool, some) for pool, some in used if some]
        by_set[name] = WeightedRewards(terms, sets, optional=bool(rl.teacher) and not own.specs)
    if not resolved.sections.data.sets:
        return by_set[""]
    rewards = WeightedRewards([], list({s: None for each in by_set.values() for s in each.sets}))
    rewards.by_set = by_set
    return rewards


def _pools(
    specs: Sequence[str], resolved: Resolved, settings: WorkerSettings
) -> Iterator[tuple[list[str], WorkerSettings]]:
    """Divide the specs among pools of workers, and yield each pool's specs and settings."""
    rl = resolved.sections.rl
    built_in = [spec for spec in specs if loading.is_built_in(PluginSpec.parse(spec))]
    own = [spec for spec in specs if spec not in built_in]
    cores, parallel = len(os.sched_getaffinity(0)), replace(settings, concurrency=0, turn=None)
    if CODE in built_in:
        built_in.remove(CODE)
        timeout_s = call_timeout_s(resolved)
        options = vars(limits_of(rl)) | {"fraction": rl.code_fraction}
        workers = rl.reward_workers or cores
        yield [CODE], replace(parallel, workers=workers, timeout_s=timeout_s, options=options)
    if built_in:
        workers = rl.reward_workers or min(MAX_BUILT_IN_WORKERS, cores)
        yield built_in, replace(parallel, workers=workers)
    if rl.isolate_rewards:
        yield from (([spec], settings) for spec in own)
    elif own:
        yield own, settings


def _slime_args(resolved: Resolved, context: PluginContext) -> dict[str, Any]:
    """Return the job's settings under slime's names, for rewards that take slime's `args`."""
    config = resolved.sections
    rl, rollout = config.rl, config.rollout
    sets: dict[str, dict[str, dict[str, int]]] = {}
    for name, reward in set_rewards(config).items():
        own = config.of_set(name).rollout
        for spec in reward.specs:
            sets.setdefault(spec, {})[name] = {
                "rollout_max_prompt_len": own.max_prompt_tokens,
                "rollout_max_response_len": own.max_response_tokens,
            }
    return {
        "hf_checkpoint": str(context.model_path),
        "n_samples_per_prompt": rl.samples_per_prompt,
        "num_rollout": resolved.get("training.steps"),
        "rollout_batch_size": rl.groups_per_step,
        "rollout_temperature": rollout.temperature,
        "seed": rl.seed,
        "sets": sets,
    }
