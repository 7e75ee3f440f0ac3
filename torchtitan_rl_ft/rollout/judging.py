"""Loads the user's environment, rewards and filter, and gives finished episodes their rewards.

The rollout role calls `open_environment` and `open_scorer` when it starts. `group_rollout.py` then
uses the `Scorer` for each prompt group.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.base.concurrency.repeats import doubling
from torchtitan_rl_ft.base.exit_codes import is_transient, transient_if
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.run_folder import start_count
from torchtitan_rl_ft.config.derived.set_rewards import set_rewards
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.environment import Penalty
from torchtitan_rl_ft.rollout.episode import Episode
from torchtitan_rl_ft.rollout.error_reward import assign_penalties, with_penalties
from torchtitan_rl_ft.rollout.job_environment import Environments, JobEnvironment
from torchtitan_rl_ft.rollout.plugins import load_filter
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.dialogue import ChatFormat
from torchtitan_rl_ft.task.environments.pool import EnvironmentPool
from torchtitan_rl_ft.task.plugins.controls import Control
from torchtitan_rl_ft.task.plugins.history import code_fingerprint
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt, Response
from torchtitan_rl_ft.task.plugins.retries import (
    FIRST_PAUSE_S,
    LONGEST_PAUSE_S,
    CallsKeepFailing,
    Retries,
)
from torchtitan_rl_ft.task.plugins.workers.process import WorkerRefused
from torchtitan_rl_ft.task.rewards.filters import Filter, InProcessFilter, WorkerFilter
from torchtitan_rl_ft.task.rewards.weighted import (
    Judged,
    WeightedRewards,
    open_rewards,
    reward_turn,
)

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved


logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Scorer:
    """Bundles the user's code that handles a prompt group: rewards, filter and environment.

    Create it with `open_scorer`.
    """

    rewards: WeightedRewards
    filter: Filter | None = None
    environment: Environments | None = None
    error_reward: Penalty | None = None
    """The value of `environment.error_reward`."""

    async def score(
        self,
        prompt: Prompt,
        episodes: Sequence[Episode],
        responses: Sequence[Response],
        *,
        retries: Retries | None = None,
        held_out: bool = False,
    ) -> Judged:
        """Compute the final reward of each finished episode of one prompt group, and set its
        `failure` and `penalty`.

        An episode that already has a fixed reward, for example after an error of its environment,
        does not go to the reward functions.

        Args:
            prompt: The group's prompt.
            episodes: The finished episodes.
            responses: The response of each episode, as reward functions receive it.
            retries: Repeats failed calls. Without it, the first failure is final.
            held_out: True in an evaluation.

        Returns:
            One reward for each episode, or NaN if it is unscored. The lists in `Judged.scores` can
            be shorter, because they leave out the episodes with a fixed reward.

        Raises:
            CallsKeepFailing: The wait for failed calls has reached its limit.
        """
        places = [i for i, episode in enumerate(episodes) if episode.fixed_reward is None]
        judged = Judged([], {})
        if places:
            shown = [responses[i] for i in places]
            given = [episodes[i].scores for i in places]
            judged = await self.rewards.judge(
                prompt, shown, given, held_out=held_out, retries=retries, positions=places
            )
        by_name = judged.scores.items()
        scores = [{name: found[n] for name, found in by_name} for n in range(len(places))]
        assign_penalties([episodes[i] for i in places], scores, self.error_reward)
        computed = iter(judged.rewards)
        rewards = [next(computed) if e.fixed_reward is None else e.fixed_reward for e in episodes]
        return Judged(with_penalties(rewards, episodes), judged.scores)


@contextlib.asynccontextmanager
async def open_environment(
    resolved: Resolved,
    context: PluginContext,
    codec: Codec,
    warn: Callable[[str], None],
    step: Callable[[], int] = lambda: 0,
    *,
    waits: bool = True,
    epochs_per_step: float = 0.0,
) -> AsyncIterator[Environments | None]:
    """Start each set's environment with its workers, and close them when the block ends.

    Args:
        resolved: The job's configuration.
        context: Gives the folder of the model, whose chat template formats the episodes.
        codec: Converts between text and tokens.
        warn: Shows a warning to the user.
        step: Returns the last committed step.
        waits: False in a command that is no job, such as `preview`; see `load_patiently`.
        epochs_per_step: The share of the data that one step uses, or 0 if that is unknown.

    Yields:
        The environments, or None if no set has one.

    Raises:
        ConfigError: The environment cannot be started, or nothing would reward its episodes.
    """
    config = resolved.sections
    sections = config.environments
    if not sections:
        yield None
        return
    from torchtitan_rl_ft.task.data.opening import naming_set  # slow to import

    rewards, turn = set_rewards(config), reward_turn(config.rl)

    async def open_pool(own: Resolved, names: list[str]) -> EnvironmentPool:
        specs = [spec for name in names for spec in rewards[name].specs]
        opening = functools.partial(EnvironmentPool.open, own, warn, step, specs)
        pool = await (load_patiently(opening, resolved, warn) if waits else opening())
        pool.epochs_per_step, pool.reward_turn = epochs_per_step, turn
        if waits:
            mark = f"-{names[0]}" if environments.by_set else ""
            _keep_control(pool.control, own.sections.environment.key + mark, resolved)
            file = resolved.run_folder.plugins / f"tools{mark}.json"
            pool.tools.keep_in(file, code_fingerprint(config))
        return pool

    async with contextlib.aclosing(Environments()) as environments:
        for name, section in sections.items():
            own, alike = resolved.of_set(name), [n for n in sections if sections[n] == section]
            with naming_set(name if section is not config.environment else ""):
                chat = ChatFormat(own.sections, codec, context.model_path, warn)
                first = environments.by_set.get(alike[0])
                pool = first.pool if first else await open_pool(own, alike)
            environments.by_set[name] = JobEnvironment(own.sections, codec, chat, pool, warn)
            if not (pool.has_reward or rewards[name].specs or config.rl.teacher):
                raise ConfigError(
                    f"{own.where(section.key)} gives no reward: add a method "
                    f"get_reward() to it, or set {f'the reward of {name}' if name else 'rl.reward'}"
                )
        yield environments


async def load_patiently[T](
    load: Callable[[], Awaitable[T]], resolved: Resolved, warn: Callable[[str], None]
) -> T:
    """Load the user's code in workers. If that fails in a run that has begun, wait and try again.

    After a restart of the rollout role, the same code has loaded before, so any error is waited
    for. At the first start of a job, the user may have edited the code, so only a network error is,
    and a failed call of code that has worked.

    Raises:
        ConfigError: The error is not one to wait for, or it has lasted for
            `environment.outage_timeout_s`.
    """
    deadline = clock.Deadline(resolved.sections.environment.outage_timeout_s)
    pauses, has_warned = doubling(FIRST_PAUSE_S, LONGEST_PAUSE_S), False
    while True:
        try:
            return await load()
        except ConfigError as e:
            cause = e.__cause__
            is_away = isinstance(cause, WorkerRefused) and cause.failure.blameless
            is_away |= isinstance(cause, CallsKeepFailing) and cause.may_pass
            if not ((start_count() > 1 or is_away) and holds_run(resolved)):
                raise
            limit = f"{deadline.limit_s:g} s (environment.outage_timeout_s)"
            if deadline.expired():
                problem = f"{e}. The job has tried again for {limit}"
                raise ConfigError(transient_if(is_away or is_transient(e), problem)) from e
            if not has_warned:
                has_warned = True
                warn(f"{e}. The job tries again for up to {limit}")
        await asyncio.sleep(next(pauses))


def _keep_control(control: Control, code: str, resolved: Resolved) -> None:
    name = hashlib.sha256(code.encode()).hexdigest()[:16]
    file = resolved.run_folder.plugins / f"control-{name}.json"
    control.keep_in(file, code_fingerprint(resolved.sections))


@contextlib.asynccontextmanager
async def open_scorer(
    resolved: Resolved,
    context: PluginContext,
    warn: Callable[[str], None],
    step: Callable[[], int],
    environment: Environments | None = None,
    epochs_per_step: float = 0.0,
    images: Path | None = None,
) -> AsyncIterator[Scorer]:
    """Load `rl.reward` and `rl.filter` for a job, and close them when the block ends.

    Args:
        resolved: The job's configuration.
        context: The argument for the constructors of the user's classes.
        warn: Shows a warning to the user.
        step: Returns the last committed step.
        environment: The job's environment, whose workers compute some of the rewards.
        epochs_per_step: The share of the data that one step uses, or 0 if that is unknown.
        images: The folder with the data's images, if it has any.

    Raises:
        ConfigError: A reward or the filter cannot be loaded.
    """
    opening = functools.partial(
        open_rewards,
        resolved,
        context,
        warn,
        step,
        given=environment.rewards if environment else (),
        turn=environment.pools[0].reward_turn if environment else None,
        epochs_per_step=epochs_per_step,
        images=images,
    )
    async with contextlib.AsyncExitStack() as stack:
        group_filter = await _open_filter(resolved, context, stack)
        if group_filter is not None:
            _keep_control(group_filter.control, "rl.filter", resolved)
        rewards = await load_patiently(opening, resolved, warn)
        stack.push_async_callback(rewards.close)
        for each in rewards.sets:
            _keep_control(each.control, each.name, resolved)
        # Nothing has failed to open, so the `finally` below takes over closing the rewards and the
        # filter, which it does with a time limit.
        opened = stack.pop_all()
    try:
        error_reward = resolved.sections.environment.error_reward
        yield Scorer(rewards, group_filter, environment, error_reward)
    finally:
        try:
            async with asyncio.timeout(resolved.sections.rollout.cleanup_timeout):
                await opened.aclose()
        except Exception as e:  # This must not fail a finished run.
            logger.exception("closing the rewards failed")
            warn(f"closing the rewards failed: {type(e).__name__}: {e}")


async def _open_filter(
    resolved: Resolved, context: PluginContext, stack: contextlib.AsyncExitStack
) -> Filter | None:
    """Load `rl.filter` in this process, or with `rl.isolate_rewards` in a worker that `stack`
    closes."""
    rl = resolved.sections.rl
    if rl.filter and rl.isolate_rewards:
        isolated = WorkerFilter(rl.filter, context, rl.reward_timeout_s)
        stack.push_async_callback(isolated.workers.close)
        await isolated.workers.greeting()
        return isolated
    function = load_filter(rl.filter, context)
    return None if function is None else InProcessFilter(rl.filter, function)
