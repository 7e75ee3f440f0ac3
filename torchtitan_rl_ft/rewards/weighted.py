"""Loads a job's reward functions, and combines their scores into one reward for each response.

`open_rewards` decides where each function of `rl.reward` runs: in this process, in worker processes
(`worker.py`), or in the environment's workers. `WeightedRewards.judge` then scores the responses of
one prompt with all of them, and takes the weighted sum. A job calls it from `rollout/judging.py`,
while the checks of the reward (in `preview`, `check` and at a job's start) call it directly.

A *spec* is an entry of `rl.reward`, such as `file.py:name?option=1`.
"""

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
from torchtitan_rl_ft.rewards import call_state, swift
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
"""The user is warned about this many failed prompts of each function. Later warnings come only for
the 8th, the 16th and so on."""

ENVIRONMENT = "environment"
"""The reward that the environment itself gives has this text as both its name and its spec."""

SKIPPED = Score()
"""A function gets this score for a response that it skips, because an earlier function with the
same workers has failed on that response. Compare it with `is`, since it equals any empty score."""

Given = Sequence[Mapping[str, Score]]
"""For each response, the scores that the environment's worker has already computed, by spec."""


@dataclass
class GivenReward:
    """Stands in for a reward that runs in the environment's worker, because it needs the episode.

    Its real scores arrive in the argument `given` of `WeightedRewards.judge`. If that argument is
    empty, no response gets a score from this reward.
    """

    convention: str = ENVIRONMENT
    batched: bool = False

    async def scores(self, prompt: Prompt, responses: Sequence[Response]) -> list[Score]:
        return [Score()] * len(responses)

    async def close(self) -> None:
        pass


@dataclass(frozen=True)
class Term:
    """One reward function with its weight, as a term of the weighted sum."""

    name: str
    """The name in the function's metrics, as in `rewards/NAME/mean`. It is unique in the job."""

    spec: str
    function: RewardFunction
    weight: float = 1.0


@dataclass(frozen=True)
class Judged:
    """Holds the result of scoring the responses of one prompt."""

    rewards: list[float]
    """The total reward of each response, or NaN if the response is unscored."""

    scores: dict[str, list[Score]]
    """The unweighted scores that each function gave the responses, by the name of its term."""


@dataclass(frozen=True)
class _Group:
    """Holds what the functions share while they score the responses of one prompt."""

    prompt: Prompt
    responses: Sequence[Response]
    given: Given
    held_out: bool

    rounds: dict[PluginWorkers, OrderedCalls]
    """For each pool of workers, the object that calls the pool's functions in their order."""

    results: dict[str, asyncio.Task[list[Score]]] = field(default_factory=dict)
    """The task that computes each term's scores, by name. A later term may wait for one."""

    async def score(self, function: RewardFunction, positions: Sequence[int]) -> list[Score]:
        """Call `function` on the responses at `positions`, without waiting out an outage."""
        if isinstance(function, WorkerReward):
            return await self.rounds[function.workers].scores(function, positions)
        return await function.scores(self.prompt, [self.responses[i] for i in positions])


class WeightedRewards:
    """Scores responses with all reward functions of a job, and sums the weighted scores.

    Create it with `open_rewards`, and close it when the job ends.

    Args:
        terms: The functions, in the order of `rl.reward`.
        warn: Shows the user that a function has failed on a prompt.
        limit: Stops the job if a function keeps failing. `preview` and `check` have none.
        optional: True if the job can learn without rewards, because it has a teacher. A training
            group in which no response gets a reward then trains with rewards of 0.
        outages: Tells failures of a service from those of the model. Without it, a failed call is
            not repeated, and no service is waited for.
        tries: How often a function must fail on a response before the model is blamed, so that the
            response gets the error reward.
    """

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
        """Return whether any call of a reward is waiting for its service."""
        return bool(self.outages and self.outages.waits)

    async def judge(
        self,
        prompt: Prompt,
        responses: Sequence[Response],
        given: Given = (),
        *,
        held_out: bool = False,
    ) -> Judged:
        """Score the responses of one prompt with every function, and sum the weighted scores.

        A function that returns None for a response is left out of that sum. The reward is NaN if
        all functions return None, or if one of them fails. The caller decides from `Score.cause`
        whether such a response gets the error reward instead.

        Args:
            prompt: The prompt of the responses.
            responses: The responses to score.
            given: The scores that the environment's workers have computed for the responses.
            held_out: True in an evaluation, whose failures do not count towards the failure limit.

        Raises:
            RewardFailed: A function in this process has failed, and there is no `outages`.
            Quarantined: A function is known to crash this process on this prompt.
            RewardBroken: A function has failed on too many prompts, so the job must stop.
            ServiceDown: A function's service has been unavailable for
                `environment.outage_timeout_s`.
        """
        call = functools.partial(self._score_group, prompt, responses, given, held_out)
        if self._optional:
            default = math.nan if held_out else 0.0
            return _with_default_reward(await call(), len(responses), default)
        # One function may return None for most prompts. But the job must stop at its start if the
        # sum of all functions never gives a number, so the failure limit also watches that sum
        # until it has given one.
        name = f"the reward ({', '.join(term.spec for term in self.terms)})"
        if self._limit is None or not self._limit.is_initial(name):
            return await call()
        return await self._limit.watch(
            name, prompt, call, error_of=_no_number, held_out=held_out, slow=self.is_waiting
        )

    async def _score_group(
        self, prompt: Prompt, responses: Sequence[Response], given: Given, held_out: bool
    ) -> Judged:
        """Run a task for each term, report the failures, and sum the weighted scores."""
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
        """Return one function's scores for the group, and tell the failure limit the outcome."""
        call = functools.partial(self._score_term, term, group)
        if self._limit is None:
            try:
                return await call()
            except NoJudge:
                # `preview` and `check` start no engines, so a function that asks a judge gives no
                # score there. The other functions still do.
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
        """Return one function's score for each response, after any retries and waits."""
        function, prompt = term.function, group.prompt
        if isinstance(function, GivenReward) and group.given:
            return [_given_score(of_response, term.spec) for of_response in group.given]

        # `GroupScoring` sees only the responses in `positions`, and numbers them from 0.
        async def score(indices: Sequence[int]) -> list[Score]:
            return await group.score(function, [positions[i] for i in indices])

        if self.outages is None:
            positions = await self._wait_for_earlier_terms(term, group)
            scores = await group.score(function, positions)
        else:
            # The start time is taken before the wait, because this function's first try runs in
            # the same request to a worker as the earlier functions.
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
        """Wait for the functions that must run before `term`, because `term` may read variables
        that they set.

        Only functions that are not `async` are waited for. In workers, those are the ones that
        `OrderedCalls` runs first. In this process, they are the earlier ones of the same module.

        Returns:
            The positions of the responses that `term` should score. In workers, a response on which
            an earlier function has failed is left out.
        """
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
        """Log that the user's code has failed on a prompt, and warn at growing intervals.

        Args:
            what: Names the reward or the environment that has failed.
            prompt: The prompt on which it has failed.
            error: The error message.
            result: Text to append about the consequence. Each consequence is counted separately.
        """
        self._failures[what + result] += 1
        count = self._failures[what + result]
        message = f"{what} failed on {describe_prompt(prompt)}: {error}{result}"
        logger.info("%s", message)
        is_power_of_two = count.bit_count() == 1
        if count <= WARN_FIRST_FAILURES or is_power_of_two:
            self._warn(message + (f" ({count} prompts so far)" if count > 1 else ""))

    async def close(self) -> None:
        """Close every function and its workers, even if closing one of them raises."""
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
    """Return the score that the environment's worker has computed for `spec`.

    The episode has already waited for services, so an error without a known cause is the model's.
    """
    score = scores.get(spec, Score())
    if score.error and not score.cause:
        return replace(score, cause="response")
    return score


def _group_error(scores: Sequence[Score]) -> str | None:
    """Tell the failure limit whether a function has failed on a whole group.

    Returns:
        The first error if the function failed on every response that it got, and None if it worked
        on any. If it skipped all responses, the result is an empty string, which counts as neither
        a failure nor a success.
    """
    errors = [score.error for score in scores if score is not SKIPPED]
    if not errors:
        return ""
    return errors[0] if all(errors) else None


def _with_default_reward(judged: Judged, responses: int, default: float) -> Judged:
    """If no response has a reward, give `default` to each one on which no function has failed."""
    if not _no_number(judged):
        return judged
    rewards = []
    for i in range(responses):
        has_failed = any(scores[i].error for scores in judged.scores.values())
        rewards.append(math.nan if has_failed else default)
    return Judged(rewards, judged.scores)


def _no_number(judged: Judged) -> str | None:
    """Return an error for the failure limit if no response has a finite reward, or else None."""
    if any(math.isfinite(reward) for reward in judged.rewards):
        return None
    return "no response got a number (None, NaN and infinity leave a response unscored)"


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
    """Load the functions of `rl.reward`, and start the workers of those that need them.

    Args:
        resolved: The job's configuration.
        context: The argument for the constructors of reward classes.
        warn: Shows the user that a function has failed on a prompt.
        step: Returns the last committed step, which functions of some frameworks receive.
        guard: Logs the calls in this process, so that a crash can be traced to its prompt.
        limit: Stops the job if a function keeps failing.
        outages: Lets failed calls be repeated, and wait for their services.
        given: The specs that the environment's workers compute. They are not loaded here.
        epochs_per_step: The share of the data that one step uses, or 0 if that is unknown.
        images: The folder with the data's images, if it has any.
        in_workers: If true, every function runs in workers, and none in this process.

    Raises:
        ConfigError: A function cannot be imported or called.
    """
    rl, rollout = resolved.sections.rl, resolved.sections.rollout
    specs = reward_specs(rl.reward)
    weights = rl.reward_weights or [1.0] * len(specs)
    if ENVIRONMENT in given:
        specs = [*specs, ENVIRONMENT]
        weights = [*weights, 1.0]
    args = _slime_args(resolved, context)
    # `check`, which has no failure limit, turns everything that `warn` gets into an error. So
    # without a failure limit, warnings that are only advice go to the log instead.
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
                reward = load_reward(spec, context)
                if rl.reward_concurrency != 1 and (risk := call_state.variable_at_risk(reward)):
                    advise(call_state.warning(spec, risk, overlaps=True))
                function = InProcessReward(
                    reward,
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
    """Divide the specs into sets that each share a pool of workers.

    A spec that is in no set runs in this process. `isolate` is `rl.isolate_rewards`, which gives
    every spec its own pool.
    """
    if isolate:
        _warn_of_lost_sharing(specs, advise)
        return [[spec] for spec in specs]
    if in_workers:
        return _sharing_code(specs)
    if any(map(_is_module, specs)):
        # `runs_in_process` imports the user's modules, and sockets must be observed before that.
        network.install(is_worker=False)
    return _sharing_code([spec for spec in specs if not runs_in_process(spec)])


def load_reward(spec: str, context: PluginContext) -> Reward:
    """Import a reward that takes `(prompt, response)` into this process. A class is constructed.

    Raises:
        ConfigError: The reward cannot be loaded, or is not callable.
    """
    with network.importing():
        reward = loading.load("rl.reward", spec, context)
    if not callable(reward):
        raise ConfigError(f"rl.reward = {spec!r} cannot be called")
    return reward


def runs_in_process(spec: str) -> bool:
    """Return whether a reward runs in the calling process unless `rl.isolate_rewards` is set.

    That holds for a `module:name` spec whose reward does not have the signature of another
    framework, such as TRL or verl. To find that out, this function imports the module.
    """
    if not _is_module(spec):
        return False
    with network.importing():
        found = loading.find("rl.reward", spec)
    if swift.is_for_swift(found, spec):
        return False
    return inspect.isclass(found) or detect(found) in (NATIVE, None)


def _is_module(spec: str) -> bool:
    """Return whether a spec is `module:name`, rather than a built-in reward, a `file.py:name`, or
    an object that a script has passed."""
    parsed = PluginSpec.parse(spec)
    return not (spec in BUILT_IN_REWARDS or parsed.is_file or parsed.is_object)


def _sharing_code(specs: Sequence[str]) -> list[list[str]]:
    """Group the specs that share code, and may therefore use each other's variables.

    Two specs share code if they come from the same file, module or script, or if they import the
    same file of the user's. Each group keeps the order of `specs`.
    """
    sources = kept_code.sources()
    code = {}
    for spec in dict.fromkeys(specs):
        parsed = PluginSpec.parse(spec)
        code[spec] = {parsed.location, *sources.imported[sources.add(parsed)]}
    groups: list[set[str]] = []
    for spec in specs:
        # A spec joins all groups with which it shares code, which merges those groups into one.
        joined = [group for group in groups if any(code[spec] & code[other] for other in group)]
        groups = [group for group in groups if group not in joined]
        groups.append({spec}.union(*joined))
    return [sorted(group, key=specs.index) for group in groups]


def _warn_of_lost_sharing(specs: Sequence[str], warn: Callable[[str], None]) -> None:
    """Warn if `rl.isolate_rewards` separates functions that share code.

    Release 0.4.0 let such functions share their variables despite that key, so one of them may
    depend on what another has stored.
    """
    for shared in _sharing_code([spec for spec in specs if spec not in BUILT_IN_REWARDS]):
        if len(set(shared)) > 1:
            warn(
                f"with rl.isolate_rewards, {', '.join(shared)} share no variables or arguments, "
                "although they share code. If one uses what another leaves, remove that key, and "
                "name them as file.py:name"
            )


def _names(specs: Sequence[str]) -> list[str]:
    """Return a unique name for each spec. A repeated name gets its position, as in `score.2`."""
    names = [PluginSpec.parse(spec).name for spec in specs]
    return [name if names.count(name) == 1 else f"{name}.{i}" for i, name in enumerate(names, 1)]


def _slime_args(resolved: Resolved, context: PluginContext) -> dict[str, Any]:
    """Return the job's settings under slime's names, for rewards that take slime's `args`."""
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
