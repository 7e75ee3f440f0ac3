"""The filter of prompt groups, called in this process or in a worker."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.plugins.awaiting import is_async
from torchtitan_rl_ft.plugins.loading import describe_error
from torchtitan_rl_ft.plugins.protocols import GroupFilter, PluginContext, Prompt
from torchtitan_rl_ft.rewards.functions import (
    PluginWorkers,
    RewardFailed,
    Start,
    WorkerSettings,
    unguarded,
)

logger = logging.getLogger(__name__)


class InProcessFilter:
    """Runs on the event loop's thread, like the data source that it may share state with."""

    def __init__(self, group_filter: GroupFilter, start: Start = unguarded) -> None:
        if is_async(group_filter):
            raise ConfigError("an async rl.filter needs rl.isolate_rewards = true")
        self._filter, self._start = group_filter, start

    def call(self, prompt: Prompt, rewards: Sequence[float]) -> str | None:
        """Raises RewardFailed."""
        try:
            return self._filter(prompt, rewards)
        except (Exception, SystemExit) as e:  # the user's code
            logger.info("the filter failed", exc_info=True)
            raise RewardFailed(f"filter: {describe_error(e)}") from e

    async def reason_to_drop(self, prompt: Prompt, rewards: Sequence[float]) -> str | None:
        """Raises RewardFailed, Quarantined."""

        def launch() -> asyncio.Future[str | None]:
            done = asyncio.get_running_loop().create_future()
            try:
                done.set_result(self.call(prompt, rewards))
            except RewardFailed as e:
                done.set_exception(e)
            return done

        return (await self._start(prompt, launch)).result()


class WorkerFilter(PluginWorkers):
    """Has one worker, so that a filter with state of its own still sees every group."""

    def __init__(self, spec: str, context: PluginContext, timeout_s: float) -> None:
        super().__init__("rl.filter", [spec], context, WorkerSettings(timeout_s, workers=1))
        self._spec = spec

    async def reason_to_drop(self, prompt: Prompt, rewards: Sequence[float]) -> str | None:
        """Raises RewardFailed."""
        request = {"spec": self._spec, "prompt": prompt.to_json(), "rewards": list(rewards)}
        (answer,) = await self.ask([(self._spec, request)])
        if "error" in answer:
            raise RewardFailed(f"filter: {answer['error']}")
        return answer["reason"]
