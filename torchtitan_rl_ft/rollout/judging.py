"""Loads the user's environment, rewards and filter, and gives finished episodes their rewards.

The rollout role calls `open_environment` and `open_scorer` when it starts. They add the protections
that the user's code needs in a long job: waiting for services (`plugins/outages.py`), tracing a
crash to its prompt (`plugins/guard.py`), and stopping the job if the code keeps failing
(`rewards/failure_limit.py`). `group_rollout.py` then uses the `Scorer` for each prompt group.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.derived.plugin_spec import reward_specs
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.data.codec import Codec
from torchtitan_rl_ft.data.dialogue import ChatFormat
from torchtitan_rl_ft.environments.pool import EnvironmentPool
from torchtitan_rl_ft.environments.processes import Disconnected
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.exit_codes import is_transient, transient_if
from torchtitan_rl_ft.plugins import loading
from torchtitan_rl_ft.plugins.call_log import CallLog, plugins_folder, take_crashes
from torchtitan_rl_ft.plugins.guard import CallGuard
from torchtitan_rl_ft.plugins.history import PluginHistory
from torchtitan_rl_ft.plugins.outages import Call, Outages, Result, ServiceDown
from torchtitan_rl_ft.plugins.stacks import summarize
from torchtitan_rl_ft.rewards.failure_limit import FailureLimit, FailureLimits
from torchtitan_rl_ft.rewards.filters import InProcessFilter, WorkerFilter
from torchtitan_rl_ft.rewards.scores import Score
from torchtitan_rl_ft.rewards.weighted import Judged, WeightedRewards, open_rewards
from torchtitan_rl_ft.rollout.environment_episode import ROLE_RESTARTED
from torchtitan_rl_ft.rollout.episode import Episode
from torchtitan_rl_ft.rollout.error_reward import blame, with_error_rewards
from torchtitan_rl_ft.rollout.job_environment import JobEnvironment
from torchtitan_rl_ft.rollout.plugins import load_filter
from torchtitan_rl_ft.rollout.protocols import PluginContext, Prompt, Response
from torchtitan_rl_ft.rollout.transcript import LIMITS
from torchtitan_rl_ft.run_folder import start_count

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

AsyncFilter = Callable[[Prompt, Sequence[float]], Awaitable[str | None]]

logger = logging.getLogger(__name__)

BLAMED = ". The episode gets environment.error_reward"
"""This text ends the warning about an environment's error if the model is blamed for that error."""

FIRST_SAMPLES = 64
"""By default, a job stops for code that has never worked only after this many samples have failed.
If the code works but fails on nine answers in ten, one job in 850 is stopped by mistake."""

BLOCKED_SHARE = 0.8
"""If the user's code blocks this process for this share of `recovery.rank_silence_timeout_s`, the
process logs its stacks and exits. The supervisor would kill it soon after, which logs no stacks."""


async def keep_all(prompt: Prompt, rewards: Sequence[float]) -> None:
    """Keep every prompt group. A job without `rl.filter` uses this as its filter."""


@dataclass(frozen=True)
class Scorer:
    """Bundles the user's code that handles a prompt group: rewards, filter and environment.

    Create it with `open_scorer`. Scoring and filtering can raise `RewardFailed` or `Quarantined`,
    which concern one prompt, and `RewardBroken` or `ServiceDown`, which end the job.
    """

    rewards: WeightedRewards
    filter: AsyncFilter = keep_all
    """Returns the reason to drop a scored group, or None to keep the group."""

    environment: JobEnvironment | None = None
    limit: FailureLimit | None = None
    error_reward: float | None = None
    """The reward of an episode whose failure the model has caused (`environment.error_reward`).
    With None, such an episode ranks last in its group, and gets at most 0."""

    async def score(
        self,
        prompt: Prompt,
        episodes: Sequence[Episode],
        responses: Sequence[Response],
        *,
        held_out: bool = False,
    ) -> Judged:
        """Compute the final reward of each finished episode of one prompt group.

        An episode that already has a fixed reward, for example after an error of its environment,
        does not go to the reward functions. An episode whose failure the model has caused is marked
        as blamed, and gets the error reward.

        Args:
            prompt: The group's prompt.
            episodes: The finished episodes.
            responses: The response of each episode, as reward functions receive it.
            held_out: True in an evaluation, whose failures do not count towards the failure limit.

        Returns:
            One reward for each episode, or NaN if it is unscored. The lists in `Judged.scores` can
            be shorter, because they leave out the episodes with a fixed reward.
        """
        to_score = [i for i, episode in enumerate(episodes) if episode.fixed_reward is None]
        judged = Judged([], {})
        if to_score:
            shown = [responses[i] for i in to_score]
            given = [episodes[i].scores for i in to_score]
            judged = await self.rewards.judge(prompt, shown, given, held_out=held_out)
        computed = iter(judged.rewards)
        rewards = [next(computed) if e.fixed_reward is None else e.fixed_reward for e in episodes]

        scores_by_episode: dict[int, dict[str, Score]] = {}
        for place, i in enumerate(to_score):
            scores_by_episode[i] = {name: scores[place] for name, scores in judged.scores.items()}
        blame([episodes[i] for i in to_score], list(scores_by_episode.values()))
        rewards = with_error_rewards(rewards, episodes, self.error_reward)

        if self.limit is not None and not held_out:
            unscored = [i for i, reward in enumerate(rewards) if math.isnan(reward)]
            errors = [_why_unscored(episodes[i], scores_by_episode.get(i, {})) for i in unscored]
            self.limit.count_unjudged([error for error in errors if error], len(episodes))
        return Judged(rewards, judged.scores)

    async def watch_environment(
        self,
        prompt: Prompt,
        episodes: Sequence[Episode],
        play: Callable[[], Awaitable[None]],
        *,
        held_out: bool,
    ) -> None:
        """Call `play` to finish a group's episodes, and check whether their environment has worked.

        The user is warned about the environment's errors. A group on which it has not worked counts
        towards the failure limit. In a job without an environment, this only calls `play`.

        Raises:
            RewardBroken: The environment has failed on too many prompts, so the job must stop.
        """
        if self.environment is None or self.limit is None:
            return await play()
        await self.limit.watch(
            self.environment.config.environment.key,
            prompt,
            play,
            error_of=lambda _: self._review_episodes(prompt, episodes),
            held_out=held_out,
            slow=lambda: True,
        )

    def _review_episodes(self, prompt: Prompt, episodes: Sequence[Episode]) -> str | None:
        """Report the errors of a group's finished episodes, and judge the environment by them.

        Returns:
            None if the environment has worked on this prompt, and an error message if it has
            failed. An empty string means that the episodes show neither, so the failure limit
            ignores the group.
        """
        assert self.environment is not None
        section = self.environment.config.environment
        any_done = any(e.transcript and e.transcript.outcome == "done" for e in episodes)
        any_error = any(e.transcript and e.transcript.outcome == "error" for e in episodes)
        works = False
        errors: list[str] = []
        to_report: dict[str, str] = {}
        for episode in episodes:
            played = episode.transcript
            assert played is not None
            # Any message besides the replies and the errors of tool calls is a real observation.
            has_observation = len(played.messages) > played.turns + played.call_errors
            if not played.error:
                # If the environment has tools, an episode that never used one does not show that
                # the environment works.
                if has_observation or (played.outcome == "done" and not episode.has_tools):
                    works = True
                continue
            was_interrupted = has_observation or played.error == ROLE_RESTARTED
            if played.outcome == "abandoned" and was_interrupted:
                # A fault has ended this episode, which does not show a bug in the environment.
                continue
            if played.outcome == "timeout" and section.timeout_reward is not None:
                # The user has set a reward for timeouts, and so expects them.
                continue

            # The user sees the first error for which the model is blamed, and the first other one.
            to_report.setdefault(BLAMED if episode.blamed else "", played.error)
            only_failed_calls = played.calls > 0 and not has_observation
            if played.outcome == "error" and any_done and not only_failed_calls:
                # Another episode has finished, so the model can avoid this error. That proves
                # nothing if no tool call of this episode has worked, as the finished episode may
                # just have used no tools.
                works = True
            elif played.outcome not in LIMITS:
                errors.append(played.error)

        for consequence, error in to_report.items():
            self.rewards.report(section.key, prompt, error, consequence)
        if not works:
            return errors[0] if errors else self.environment.pool.tools_broken
        if any_error and not any_done:
            # The episodes without an error all stopped early, perhaps before they reached a bug.
            return ""
        return None


def _why_unscored(episode: Episode, scores: Mapping[str, Score]) -> str:
    """Describe the failure that has left an episode without a reward.

    `scores` has the episode's score from each reward function. The result is empty if nothing has
    failed: the functions have returned None, or a restart of this role has abandoned the episode.
    """
    for name, score in scores.items():
        if score.error:
            return f"the reward {name}: {score.error}"
    if scores or episode.transcript is None or episode.transcript.error == ROLE_RESTARTED:
        return ""
    return episode.transcript.error


@contextlib.asynccontextmanager
async def open_environment(
    resolved: Resolved,
    context: PluginContext,
    codec: Codec,
    warn: Callable[[str], None],
    step: Callable[[], int] = lambda: 0,
    *,
    recovers: bool = True,
    epochs_per_step: float = 0.0,
    events: EventSink | None = None,
) -> AsyncIterator[JobEnvironment | None]:
    """Start the job's environment with its workers, and close it when the block ends.

    Args:
        resolved: The job's configuration.
        context: Gives the folder of the model, whose chat template formats the episodes.
        codec: Converts between text and tokens.
        warn: Shows a warning to the user.
        step: Returns the last committed step.
        recovers: If false, as in `preview`, no failure is retried and no service is waited for.
        epochs_per_step: The share of the data that one step uses, or 0 if that is unknown.
        events: Receives the outages of the environment's services, as faults of the job.

    Yields:
        The environment, or None if the job has none.

    Raises:
        ConfigError: The environment cannot be started, or nothing would reward its episodes.
    """
    config = resolved.sections
    if not config.environment.key:
        yield None
        return
    chat = ChatFormat(config, codec, context.model_path, warn)
    if recovers:
        outages = _outages(resolved, warn, events)
        pool = await _open_after_outage(resolved, warn, step, outages)
    else:
        outages = None
        pool = await EnvironmentPool.open(resolved, warn, step)
    pool.epochs_per_step = epochs_per_step
    environment = JobEnvironment(config, codec, chat, pool, outages, warn)
    async with contextlib.aclosing(environment):
        if not (environment.rewards or reward_specs(config.rl.reward) or config.rl.teacher):
            raise ConfigError(
                f"{resolved.where(config.environment.key)} gives no reward: add a method "
                "get_reward() to it, or set rl.reward"
            )
        yield environment


def _outages(resolved: Resolved, warn: Callable[[str], None], events: EventSink | None) -> Outages:
    """Create an `Outages` that logs each outage as a `Fault` event, or without `events` warns."""

    def report(name: str, cause: str, lasted_s: float | None) -> None:
        if events is None:
            return warn(f"the service of {name}: {cause}")
        ev.emit(
            events,
            ev.Fault,
            phase=ev.Symptom.SERVICE,
            verdict=ev.Verdict.PERSISTENT if lasted_s is None else ev.Verdict.CLEARED,
            parts=[f"service of {name}"],
            cause=cause,
            lost_s=round(lasted_s or 0.0, 3),
        )

    rl = resolved.sections.rl
    samples = rl.groups_per_step * rl.samples_per_prompt
    return Outages(outage_limit_s(resolved), samples, warn, report)


def outage_limit_s(resolved: Resolved) -> float:
    """Return how long the job waits for a service.

    A job written for 0.2.0 lengthens its wait for an OpenEnv server with `environment.timeout_s`,
    so that key counts too, unless the job sets `environment.outage_timeout_s`.
    """
    section = resolved.sections.environment
    if section.adapter == "openenv" and not resolved.is_set("environment.outage_timeout_s"):
        return max(section.outage_timeout_s, section.timeout_s)
    return section.outage_timeout_s


async def _open_after_outage(
    resolved: Resolved, warn: Callable[[str], None], step: Callable[[], int], outages: Outages
) -> EnvironmentPool:
    """Start the environment's workers. If that fails in a run that has begun, wait and try again.

    After a restart of the rollout role, the same code has worked before, so any error is taken for
    an outage. At the first start of a job, the user may have edited the code, so only a failed
    connection is waited for. A new run waits for nothing.

    Raises:
        ConfigError: The error is not one to wait for, or it has lasted for
            `environment.outage_timeout_s`.
    """
    with contextlib.closing(Call(outages, resolved.sections.environment.key, None)) as call:
        while True:
            call.begin()
            try:
                return await EnvironmentPool.open(resolved, warn, step)
            except ConfigError as e:
                is_away = isinstance(e.__cause__, Disconnected)
                may_pass = start_count() > 1 or is_away
                if not (may_pass and holds_run(resolved)):
                    raise
                try:
                    await call.failed(Result(error=str(e), by_service=True), 1, certain=True)
                except ServiceDown as down:
                    raise ConfigError(transient_if(is_away or is_transient(e), str(down))) from e


@contextlib.asynccontextmanager
async def open_scorer(
    resolved: Resolved,
    context: PluginContext,
    warn: Callable[[str], None],
    step: Callable[[], int],
    environment: JobEnvironment | None = None,
    epochs_per_step: float = 0.0,
    images: Path | None = None,
    events: EventSink | None = None,
) -> AsyncIterator[Scorer]:
    """Load `rl.reward` and `rl.filter` for a job, and close them when the block ends.

    A process may have only one scorer open at a time.

    Args:
        resolved: The job's configuration.
        context: The argument for the constructors of the user's classes.
        warn: Shows a warning to the user.
        step: Returns the last committed step.
        environment: The job's environment, whose workers compute some of the rewards.
        epochs_per_step: The share of the data that one step uses, or 0 if that is unknown.
        images: The folder with the data's images, if it has any.
        events: Receives the outages of the rewards' services, as faults of the job.

    Raises:
        ConfigError: A reward or the filter cannot be loaded.
        OSError: The records of calls and crashes in the run folder cannot be read or written.
    """
    timeout_s = resolved.sections.rollout.request_timeout_s
    silence_s = BLOCKED_SHARE * resolved.sections.recovery.rank_silence_timeout_s
    limits = _failure_limits(resolved, step)
    async with contextlib.AsyncExitStack() as stack:
        log = stack.enter_context(contextlib.closing(CallLog(resolved.run_folder)))
        history = _load_history(resolved, warn)
        guard = CallGuard(log, history, blocked_s=min(timeout_s, silence_s), stuck_s=2 * timeout_s)
        stack.callback(guard.close)
        limit = stack.enter_context(contextlib.closing(FailureLimit(history, limits)))
        group_filter = await _open_filter(resolved, context, guard, limit, stack)
        given = environment.rewards if environment else ()
        outages = _outages(resolved, warn, events)
        rewards = await open_rewards(
            resolved,
            context,
            warn,
            step,
            guard=guard,
            limit=limit,
            outages=outages,
            given=given,
            epochs_per_step=epochs_per_step,
            images=images,
        )
        stack.push_async_callback(rewards.close)
        # Nothing has failed to open, so the `finally` below takes over closing the rewards and the
        # filter, which it does with a time limit.
        opened = stack.pop_all()
    try:
        error_reward = resolved.sections.environment.error_reward
        yield Scorer(rewards, group_filter, environment, limit, error_reward)
    finally:
        try:
            async with asyncio.timeout(resolved.sections.rollout.cleanup_timeout):
                await opened.aclose()
        except Exception as e:  # An error in the user's close() must not fail a finished run.
            logger.exception("close() of the reward failed")
            warn(f"close() of rl.reward failed: {type(e).__name__}: {e}")


def _failure_limits(resolved: Resolved, step: Callable[[], int]) -> FailureLimits:
    """Compute on how many prompts the user's code may fail before the job stops.

    Failed samples get error rewards and fill batches, so a short job could complete on them before
    it reaches a limit. A limit that the user has not set therefore shrinks to the job's length.
    """
    rl = resolved.sections.rl
    total_prompts = resolved.get("training.steps") * rl.groups_per_step
    initial = rl.max_reward_failures
    if not resolved.is_set("rl.max_reward_failures"):
        initial = max(initial, math.ceil(FIRST_SAMPLES / rl.samples_per_prompt))
        if total_prompts:
            initial = min(initial, total_prompts)
    later_limit_shrinks = (
        initial and total_prompts and not resolved.is_set("rl.max_dropped_batches")
    )

    def prompts_left() -> float:
        return total_prompts - step() * rl.groups_per_step if later_limit_shrinks else math.inf

    return FailureLimits(
        initial=initial,
        later=rl.max_dropped_batches * rl.groups_per_step,
        tries=rl.max_prompt_failures,
        grace_s=rl.reward_timeout_s,
        batch=rl.groups_per_step,
        left=prompts_left,
    )


def _load_history(resolved: Resolved, warn: Callable[[str], None]) -> PluginHistory:
    """Load the run's record of how the user's code has failed, and add any new crashes to it.

    If the previous rollout process died during a call of that code, the record gains that call's
    prompt. The user is warned about each prompt that is dropped from now on for such crashes.
    """
    rl, run = resolved.sections.rl, resolved.run_folder
    environment = [spec for _, spec in resolved.sections.environment.plugins]
    code = loading.fingerprint([*reward_specs(rl.reward), rl.filter, *environment])
    history = PluginHistory(plugins_folder(run) / "history.json", code)
    for crash in take_crashes(run):
        if crash.dump:
            stack = summarize(crash.dump) if crash.calls else crash.dump
            logger.warning("the previous rollout process crashed: %s", stack)
        for suspect in history.add_crash(crash):
            warn(
                f"{suspect.message}. The prompt is dropped from now on; "
                "rl.isolate_rewards = true avoids such restarts"
            )
    return history


async def _open_filter(
    resolved: Resolved,
    context: PluginContext,
    guard: CallGuard,
    limit: FailureLimit,
    stack: contextlib.AsyncExitStack,
) -> AsyncFilter:
    """Load `rl.filter`, and return a function that calls it under the failure limit.

    The filter runs in this process, or with `rl.isolate_rewards` in workers that `stack` closes.
    """
    rl = resolved.sections.rl
    name = f"rl.filter = {rl.filter!r}"
    if rl.filter and rl.isolate_rewards:
        worker = WorkerFilter(rl.filter, context, rl.reward_timeout_s)
        stack.push_async_callback(worker.close)
        await worker.greeting()
        ask = worker.reason_to_drop
    elif (function := load_filter(rl.filter, context)) is not None:
        ask = InProcessFilter(function, functools.partial(guard.start, name)).reason_to_drop
    else:
        return keep_all
    return lambda prompt, rewards: limit.watch(name, prompt, lambda: ask(prompt, rewards))
