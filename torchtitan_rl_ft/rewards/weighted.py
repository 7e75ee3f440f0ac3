"""All reward functions of a job, with their weights."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.config.derived.plugin_spec import BUILT_IN_REWARDS, PluginSpec, reward_specs
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.plugins import kept_code, loading, network
from torchtitan_rl_ft.plugins.guard import CallGuard
from torchtitan_rl_ft.plugins.outages import Outages
from torchtitan_rl_ft.plugins.protocols import (
    PluginContext,
    Prompt,
    Response,
    Reward,
    describe_prompt,
)
from torchtitan_rl_ft.rewards import swift
from torchtitan_rl_ft.rewards.conventions import NATIVE, detect
from torchtitan_rl_ft.rewards.culprits import GroupScoring
from torchtitan_rl_ft.rewards.failure_limit import FailureLimit
from torchtitan_rl_ft.rewards.functions import (
    InProcessReward,
    PluginWorkers,
    RewardFunction,
    WorkerReward,
    WorkerSettings,
    unguarded,
)
from torchtitan_rl_ft.rewards.images import RewardImages
from torchtitan_rl_ft.rewards.ordered import OrderedCalls
from torchtitan_rl_ft.rewards.questions import NoJudge
from torchtitan_rl_ft.rewards.scores import Score, weighted_sum

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

logger = logging.getLogger(__name__)

WARN_FIRST_FAILURES = 4
"""Prompts per function whose failure is a warning; after them, the 8th, the 16th and so on."""

ENVIRONMENT = "environment"
"""The name and the spec of the environment's own reward."""

SKIPPED = Score()
"""Of a function that follows one that has failed on the response."""

Given = Sequence[Mapping[str, Score]]
"""For each response, the scores that its environment's worker computed, by spec."""


@dataclass
class GivenReward:
    """A reward that has already run, because it needs the episode's environment."""

    convention: str = ENVIRONMENT
    batched: bool = False

    async def scores(self, prompt: Prompt, responses: Sequence[Response]) -> list[Score]:
        return [Score()] * len(responses)

    async def close(self) -> None:
        pass


@dataclass(frozen=True)
class Term:
    name: str
    """Unique in the job; names the function's metrics."""

    spec: str
    function: RewardFunction
    weight: float = 1.0


@dataclass(frozen=True)
class Judged:
    rewards: list[float]
    """One per response; NaN if it is unjudged."""

    scores: dict[str, list[Score]]
    """By the name of the term."""


@dataclass(frozen=True)
class _Group:
    prompt: Prompt
    responses: Sequence[Response]
    given: Given
    held_out: bool

    rounds: dict[PluginWorkers, OrderedCalls]

    results: dict[str, asyncio.Task[list[Score]]] = field(default_factory=dict)

    async def score(self, function: RewardFunction, positions: Sequence[int]) -> list[Score]:
        if isinstance(function, WorkerReward):
            return await self.rounds[function.workers].scores(function, positions)
        return await function.scores(self.prompt, [self.responses[i] for i in positions])


class WeightedRewards:
    def __init__(
        self,
        terms: list[Term],
        warn: Callable[[str], None] = logger.warning,
        limit: FailureLimit | None = None,
        *,
        optional: bool = False,
        outages: Outages | None = None,
        tries: int = 1,
    ) -> None:
        self.terms = terms
        self.outages = outages
        self._warn = warn
        self._limit = limit
        self._optional = optional
        self._tries = tries
        self._failures: Counter[str] = Counter()

    def is_waiting(self) -> bool:
        return bool(self.outages and self.outages.waits)

    async def judge(
        self,
        prompt: Prompt,
        responses: Sequence[Response],
        given: Given = (),
        *,
        held_out: bool = False,
    ) -> Judged:
        """Raises RewardFailed, Quarantined, RewardBroken, ServiceDown."""
        call = functools.partial(self._score_group, prompt, responses, given, held_out)
        if self._optional:
            default = math.nan if held_out else 0.0
            return _with_default_reward(await call(), len(responses), default)
        name = f"the reward ({', '.join(term.spec for term in self.terms)})"
        if self._limit is None or not self._limit.is_initial(name):
            return await call()
        return await self._limit.watch(
            name, prompt, call, error_of=_no_number, held_out=held_out, slow=self.is_waiting
        )

    async def _score_group(
        self, prompt: Prompt, responses: Sequence[Response], given: Given, held_out: bool
    ) -> Judged:
        in_workers = [t.function for t in self.terms if isinstance(t.function, WorkerReward)]
        rounds = {}
        for workers in {function.workers for function in in_workers}:
            functions = [function for function in in_workers if function.workers is workers]
            rounds[workers] = OrderedCalls(functions, prompt, responses)
        group = _Group(prompt, responses, given, held_out, rounds)
        for term in self.terms:
            group.results[term.name] = asyncio.create_task(self._watch_term(term, group))
        results = await asyncio.gather(*group.results.values())

        scores = {term.name: found for term, found in zip(self.terms, results, strict=True)}
        for term in self.terms:
            if errors := [score.error for score in scores[term.name] if score.error]:
                self.report(f"reward {term.spec}", prompt, errors[0])
        weights = [term.weight for term in self.terms]
        rewards = [weighted_sum(of_response, weights) for of_response in zip(*results, strict=True)]
        return Judged(rewards, scores)

    async def _watch_term(self, term: Term, group: _Group) -> list[Score]:
        call = functools.partial(self._score_term, term, group)
        if self._limit is None:
            try:
                return await call()
            except NoJudge:
                return [Score()] * len(group.responses)
        return await self._limit.watch(
            _label(term.spec),
            group.prompt,
            call,
            error_of=_group_error,
            held_out=group.held_out,
            slow=self.is_waiting,
        )

    async def _score_term(self, term: Term, group: _Group) -> list[Score]:
        function, prompt = term.function, group.prompt
        if isinstance(function, GivenReward) and group.given:
            return [_given_score(of_response, term.spec) for of_response in group.given]

        async def score(indices: Sequence[int]) -> list[Score]:
            return await group.score(function, [positions[i] for i in indices])

        if self.outages is None:
            positions = await self._wait_for_earlier_terms(term, group)
            scores = await group.score(function, positions)
        else:
            began_s = clock.now()
            prompt_id = hash((prompt.index, prompt.text))
            label = _label(term.spec)
            scoring = GroupScoring(score, self.outages, label, prompt_id, self._tries, began_s)
            positions = await self._wait_for_earlier_terms(term, group)
            if function.batched and len(positions) > 1:
                scores = await scoring.together(len(positions))
            else:
                scores = await scoring.each(len(positions))
        scored = dict(zip(positions, scores, strict=True))
        return [scored.get(i, SKIPPED) for i in range(len(group.responses))]

    async def _wait_for_earlier_terms(self, term: Term, group: _Group) -> list[int]:
        function = term.function
        earlier_scores: list[list[Score]] = []
        if isinstance(function, WorkerReward):
            before = group.rounds[function.workers].before(function)
            for other in self.terms:
                if other.function in before:
                    earlier_scores.append(await group.results[other.name])
        elif isinstance(function, InProcessReward):
            for other in self.terms[: self.terms.index(term)]:
                if _is_sync_in_process(other.function) and _same_module(other.spec, term.spec):
                    await asyncio.wait([group.results[other.name]])
        positions = range(len(group.responses))
        return [i for i in positions if not any(scores[i].error for scores in earlier_scores)]

    def report(self, what: str, prompt: Prompt, error: str, result: str = "") -> None:
        """Log a failure of the user's code, and warn at growing intervals for each `result`."""
        self._failures[what + result] += 1
        count = self._failures[what + result]
        message = f"{what} failed on {describe_prompt(prompt)}: {error}{result}"
        logger.info("%s", message)
        is_power_of_two = count.bit_count() == 1
        if count <= WARN_FIRST_FAILURES or is_power_of_two:
            self._warn(message + (f" ({count} prompts so far)" if count > 1 else ""))

    async def close(self) -> None:
        async with contextlib.AsyncExitStack() as stack:
            for term in self.terms:
                stack.push_async_callback(term.function.close)


def _label(spec: str) -> str:
    return f"rl.reward = {spec!r}"


def _is_sync_in_process(function: RewardFunction) -> bool:
    return isinstance(function, InProcessReward) and not function.is_async


def _same_module(spec: str, other: str) -> bool:
    return PluginSpec.parse(spec).location == PluginSpec.parse(other).location


def _given_score(scores: Mapping[str, Score], spec: str) -> Score:
    score = scores.get(spec, Score())
    if score.error and not score.cause:
        return replace(score, cause="response")
    return score


def _group_error(scores: Sequence[Score]) -> str | None:
    """The first error, if the function failed for every response. Empty if it got none."""
    errors = [score.error for score in scores if score is not SKIPPED]
    if not errors:
        return ""
    return errors[0] if all(errors) else None


def _with_default_reward(judged: Judged, responses: int, default: float) -> Judged:
    if not _no_number(judged):
        return judged
    rewards = []
    for i in range(responses):
        has_failed = any(scores[i].error for scores in judged.scores.values())
        rewards.append(math.nan if has_failed else default)
    return Judged(rewards, judged.scores)


def _no_number(judged: Judged) -> str | None:
    if any(math.isfinite(reward) for reward in judged.rewards):
        return None
    return "no response got a number (None, NaN and infinity leave a response unjudged)"


async def open_rewards(
    resolved: Resolved,
    context: PluginContext,
    warn: Callable[[str], None],
    step: Callable[[], int] = lambda: 0,
    *,
    guard: CallGuard | None = None,
    limit: FailureLimit | None = None,
    outages: Outages | None = None,
    given: Collection[str] = (),
    epochs_per_step: float = 0.0,
    images: Path | None = None,
    in_workers: bool = False,
) -> WeightedRewards:
    """Load `rl.reward`, except the specs whose scores are `given` by the environment's workers.
    `warn` gets the failures of calls. With `in_workers`, no function runs in this process. Raises
    ConfigError."""
    rl, rollout = resolved.sections.rl, resolved.sections.rollout
    specs = reward_specs(rl.reward)
    weights = rl.reward_weights or [1.0] * len(specs)
    if ENVIRONMENT in given:
        specs = [*specs, ENVIRONMENT]
        weights = [*weights, 1.0]
    args = _slime_args(resolved, context)
    advise = warn if limit else logger.warning
    settings = WorkerSettings(
        timeout_s=rl.reward_timeout_s,
        workers=rl.reward_workers,
        args=args,
        step=step,
        concurrency=rl.reward_concurrency,
        warn=advise,
        epochs_per_step=epochs_per_step,
        images=images,
    )
    optional = bool(rl.teacher) and not rl.reward
    rewards = WeightedRewards(
        [], warn, limit, optional=optional, outages=outages, tries=rl.max_prompt_failures
    )
    to_load = [spec for spec in specs if spec not in given]
    workers: dict[str, PluginWorkers] = {}
    for shared in _worker_sets(to_load, rl.isolate_rewards, in_workers, advise):
        workers |= dict.fromkeys(shared, PluginWorkers("rl.reward", shared, context, settings))
    try:
        for name, spec, weight in zip(_names(specs), specs, weights, strict=True):
            if spec in given:
                function = GivenReward()
            elif spec not in workers:
                start = functools.partial(guard.start, _label(spec)) if guard else unguarded
                function = InProcessReward(
                    load_reward(spec, context),
                    rollout.request_timeout_s,
                    start,
                    rl.reward_concurrency,
                    RewardImages(images, context.model_path),
                )
            else:
                function = WorkerReward(spec, workers[spec])
                await function.start()
            rewards.terms.append(Term(name, spec, function, weight))
    except BaseException:
        await rewards.close()
        raise
    return rewards


def _worker_sets(
    specs: Sequence[str], isolate: bool, in_workers: bool, advise: Callable[[str], None]
) -> list[list[str]]:
    if isolate:
        _warn_of_lost_sharing(specs, advise)
        return [[spec] for spec in specs]
    if in_workers:
        return _sharing_code(specs)
    if any(map(_is_module, specs)):
        network.install(is_worker=False)
    return _sharing_code([spec for spec in specs if not runs_in_process(spec)])


def load_reward(spec: str, context: PluginContext) -> Reward:
    """A `(prompt, response)` plug-in. Raises ConfigError."""
    with network.importing():
        reward = loading.load("rl.reward", spec, context)
    if not callable(reward):
        raise ConfigError(f"rl.reward = {spec!r} cannot be called")
    return reward


def runs_in_process(spec: str) -> bool:
    """True for a `module:name` plug-in in this package's own form."""
    if not _is_module(spec):
        return False
    with network.importing():
        found = loading.find("rl.reward", spec)
    if swift.is_for_swift(found, spec):
        return False
    return inspect.isclass(found) or detect(found) in (NATIVE, None)


def _is_module(spec: str) -> bool:
    parsed = PluginSpec.parse(spec)
    return not (spec in BUILT_IN_REWARDS or parsed.is_file or parsed.is_object)


def _sharing_code(specs: Sequence[str]) -> list[list[str]]:
    """Group the functions of one file, module or script, and those that import the same file."""
    sources = kept_code.sources()
    code = {}
    for spec in dict.fromkeys(specs):
        parsed = PluginSpec.parse(spec)
        code[spec] = {parsed.location, *sources.imported[sources.add(parsed)]}
    groups: list[set[str]] = []
    for spec in specs:
        joined = [group for group in groups if any(code[spec] & code[other] for other in group)]
        groups = [group for group in groups if group not in joined]
        groups.append({spec}.union(*joined))
    return [sorted(group, key=specs.index) for group in groups]


def _warn_of_lost_sharing(specs: Sequence[str], warn: Callable[[str], None]) -> None:
    """Release 0.4.0 let such functions share their workers even with rl.isolate_rewards."""
    for shared in _sharing_code([spec for spec in specs if spec not in BUILT_IN_REWARDS]):
        if len(set(shared)) > 1:
            warn(
                f"with rl.isolate_rewards, {', '.join(shared)} share no variables or arguments, "
                "although they share code. If one uses what another leaves, remove that key, and "
                "name them as file.py:name"
            )


def _names(specs: Sequence[str]) -> list[str]:
    """The names of the functions; a repeated name gets its position in the list."""
    names = [PluginSpec.parse(spec).name for spec in specs]
    return [name if names.count(name) == 1 else f"{name}.{i}" for i, name in enumerate(names, 1)]


def _slime_args(resolved: Resolved, context: PluginContext) -> dict[str, Any]:
    rl, rollout = resolved.sections.rl, resolved.sections.rollout
    return {
        "hf_checkpoint": str(context.model_path),
        "n_samples_per_prompt": rl.samples_per_prompt,
        "num_rollout": resolved.get("training.steps"),
        "rollout_batch_size": rl.groups_per_step,
        "rollout_max_prompt_len": rollout.max_prompt_tokens,
        "rollout_max_response_len": rollout.max_response_tokens,
        "rollout_temperature": rollout.temperature,
        "seed": rl.seed,
    }
