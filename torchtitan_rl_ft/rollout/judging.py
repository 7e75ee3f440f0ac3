"""The rewards and the filter of a prompt group."""

from __future__ import annotations

import contextlib
import functools
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.plugin_spec import reward_specs
from torchtitan_rl_ft.plugins import loading
from torchtitan_rl_ft.plugins.call_log import CallLog, plugins_folder, take_crashes
from torchtitan_rl_ft.plugins.guard import CallGuard
from torchtitan_rl_ft.plugins.history import PluginHistory
from torchtitan_rl_ft.plugins.stacks import summarize
from torchtitan_rl_ft.rewards.failure_limit import FailureLimit, Limits
from torchtitan_rl_ft.rewards.filters import InProcessFilter, WorkerFilter
from torchtitan_rl_ft.rewards.functions import InProcessReward, RewardFailed
from torchtitan_rl_ft.rewards.weighted import Judged, Term, WeightedRewards, open_rewards
from torchtitan_rl_ft.rollout.plugins import load_filter
from torchtitan_rl_ft.rollout.protocols import GroupFilter, PluginContext, Prompt, Response, Reward

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

AsyncFilter = Callable[[Prompt, Sequence[float]], Awaitable[str | None]]

__all__ = ["Judge", "RewardFailed", "open_judge"]

logger = logging.getLogger(__name__)

BEFORE_THE_WATCHER = 0.8
"""Share of recovery.rank_silence_timeout_s after which a blocked process writes its stacks and
exits. The supervisor's SIGKILL would leave none."""


class Judge:
    """Calls a reward and a filter. A job gets its judge from `open_judge`."""

    def __init__(
        self,
        reward: Reward | WeightedRewards,
        group_filter: GroupFilter | None = None,
        *,
        timeout_s: float = math.inf,
    ) -> None:
        """`timeout_s` limits the calls of a plain `reward` for one group."""
        if not isinstance(reward, WeightedRewards):
            reward = WeightedRewards([Term("reward", "reward", InProcessReward(reward, timeout_s))])
        self._rewards = reward
        self._filter = None if group_filter is None else InProcessFilter(group_filter)

    async def judge(
        self, prompt: Prompt, responses: Sequence[Response], *, held_out: bool = False
    ) -> Judged:
        """Raises RewardFailed, Quarantined, RewardBroken."""
        return await self._rewards.judge(prompt, responses, held_out=held_out)

    async def rewards(self, prompt: Prompt, responses: Sequence[Response]) -> list[float]:
        """One number per response, NaN if it is unjudged. Raises like `judge`."""
        return (await self.judge(prompt, responses)).rewards

    def reason_to_drop(self, prompt: Prompt, rewards: Sequence[float]) -> str | None:
        """What `group_filter` says; None without one. Raises RewardFailed."""
        return None if self._filter is None else self._filter.call(prompt, rewards)

    async def filter(self, prompt: Prompt, rewards: Sequence[float]) -> str | None:
        """The reason to drop the group, or None. Raises like `judge`."""
        return self.reason_to_drop(prompt, rewards)

    async def close(self) -> None:
        await self._rewards.close()


class _GuardedJudge(Judge):
    def __init__(
        self, rewards: WeightedRewards, ask: AsyncFilter | None, opened: contextlib.AsyncExitStack
    ) -> None:
        super().__init__(rewards)
        self._ask, self._opened = ask, opened

    async def filter(self, prompt: Prompt, rewards: Sequence[float]) -> str | None:
        return None if self._ask is None else await self._ask(prompt, rewards)

    async def close(self) -> None:
        await self._opened.aclose()


async def open_judge(
    resolved: Resolved, context: PluginContext, warn: Callable[[str], None], step: Callable[[], int]
) -> Judge:
    """Load `rl.reward` and `rl.filter`, with crash tracing and failure limits. A process may have
    one such judge at a time. Raises ConfigError, OSError."""
    rl, timeout_s = resolved.sections.rl, resolved.sections.rollout.request_timeout_s
    silence_s = BEFORE_THE_WATCHER * resolved.sections.recovery.rank_silence_timeout_s
    limits = Limits(
        initial=rl.max_reward_failures,
        later=rl.max_dropped_batches * rl.groups_per_step,
        tries=rl.max_prompt_failures,
        grace_s=rl.reward_timeout_s,
    )
    async with contextlib.AsyncExitStack() as stack:
        log = stack.enter_context(contextlib.closing(CallLog(resolved.run_folder)))
        history = _recover(resolved, warn)
        guard = CallGuard(log, history, blocked_s=min(timeout_s, silence_s), stuck_s=2 * timeout_s)
        stack.callback(guard.close)
        limit = stack.enter_context(contextlib.closing(FailureLimit(history, limits)))
        ask = await _open_filter(resolved, context, guard, limit, stack)
        rewards = await open_rewards(resolved, context, warn, step, guard=guard, limit=limit)
        stack.push_async_callback(rewards.close)
        return _GuardedJudge(rewards, ask, stack.pop_all())


def _recover(resolved: Resolved, warn: Callable[[str], None]) -> PluginHistory:
    """The stored history, updated with the crash of the previous process."""
    rl, run = resolved.sections.rl, resolved.run_folder
    code = loading.fingerprint([*reward_specs(rl.reward), rl.filter])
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
) -> AsyncFilter | None:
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
        return None
    return lambda prompt, rewards: limit.watch(name, prompt, lambda: ask(prompt, rewards))
