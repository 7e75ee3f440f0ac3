"""The filter of prompt groups, called in this process or in a worker."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.base.liveness import pulse
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.plugins.awaiting import is_async
from torchtitan_rl_ft.task.plugins.controls import Control
from torchtitan_rl_ft.task.plugins.failures import Failure, failure
from torchtitan_rl_ft.task.plugins.parameters import asked_for
from torchtitan_rl_ft.task.plugins.protocols import GroupFilter, PluginContext, Prompt
from torchtitan_rl_ft.task.plugins.retries import Retries, Tries, Verdict
from torchtitan_rl_ft.task.rewards.functions import PluginWorkers, WorkerSettings
from torchtitan_rl_ft.task.rewards.pool import Question

Scores = Mapping[str, Sequence[float]]


class FilterFailed(Exception):
    """The job has given up on the filter's call for a group."""


class Filter:
    """Calls `rl.filter` under the rule for failed calls."""

    def __init__(self, spec: str) -> None:
        self._spec = spec
        self.control = Control(self._repeat)

    async def reason_to_drop(
        self, prompt: Prompt, rewards: Sequence[float], scores: Scores, retries: Retries
    ) -> str | None:
        """`scores` has those of each reward function. Raises FilterFailed, CallsKeepFailing."""
        tries = Tries(retries, f"rl.filter = {self._spec!r}", self.control, [self._spec])
        with contextlib.closing(tries):
            while isinstance(result := await self._call(prompt, rewards, scores), Failure):
                # A filter gives no reward, so no error reward can stand in for its result.
                failed = replace(result, blameless=True)
                if await tries.failed(failed, range(len(rewards))) is not Verdict.RETRY:
                    raise FilterFailed(f"filter: {result.error}")
                if tries.wants_fresh_worker:
                    await self._replace(result.worker)
        retries.waits.advanced()
        self.control.offer(lambda: [prompt.to_json(), list(rewards), scores])
        return result

    async def _repeat(self, call: list[Any]) -> bool:
        return not isinstance(await self._call(Prompt.from_json(call[0]), *call[1:]), Failure)

    async def _call(
        self, prompt: Prompt, rewards: Sequence[float], scores: Scores | None = None
    ) -> str | Failure | None:
        raise NotImplementedError

    async def _replace(self, worker: int | None) -> None:
        pass


class InProcessFilter(Filter):
    """Runs on the event loop's thread, like the data source that it may share state with."""

    def __init__(self, spec: str, group_filter: GroupFilter) -> None:
        if is_async(group_filter):
            raise ConfigError("an async rl.filter needs rl.isolate_rewards = true")
        super().__init__(spec)
        self._filter = group_filter

    async def _call(
        self, prompt: Prompt, rewards: Sequence[float], scores: Scores | None = None
    ) -> str | Failure | None:
        extras = asked_for(self._filter, 2, {"scores": copy.deepcopy(scores)})
        try:
            with pulse.waiting():  # it may block while it queries a service
                return self._filter(prompt, rewards, **extras)
        except (Exception, SystemExit) as e:  # the user's code
            return Failure.of(failure(e))


class WorkerFilter(Filter):
    """Has one worker, so that a filter with state of its own still sees every group."""

    def __init__(self, spec: str, context: PluginContext, timeout_s: float) -> None:
        super().__init__(spec)
        self.workers = PluginWorkers("rl.filter", [spec], context, WorkerSettings(timeout_s))

    async def _call(
        self, prompt: Prompt, rewards: Sequence[float], scores: Scores | None = None
    ) -> str | Failure | None:
        request = {"spec": self._spec, "prompt": prompt.to_json(), "rewards": list(rewards)}
        question = Question(
            self._spec, request | {"scores": scores}, self.workers.settings.timeout_s
        )
        answers, failed = await self.workers.ask([question])
        return failed or answers[0]["reason"]

    async def _replace(self, worker: int | None) -> None:
        await self.workers.replace(worker)
