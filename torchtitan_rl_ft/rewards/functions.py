"""One reward function, called in worker processes or in this process."""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Protocol

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.plugins.protocols import PluginContext, Prompt, Response, Reward
from torchtitan_rl_ft.rewards.conventions import NATIVE
from torchtitan_rl_ft.rewards.pool import WorkerDied, WorkerPool, WorkerRefused, WorkerTimeout
from torchtitan_rl_ft.rewards.scores import Score

logger = logging.getLogger(__name__)

MAX_DEFAULT_WORKERS = 8


class RewardFailed(Exception):
    """An in-process reward or the filter raised, was late, or returned something invalid."""


class RewardFunction(Protocol):
    convention: str

    async def scores(self, prompt: Prompt, responses: Sequence[Response]) -> list[Score]:
        """One score per response. Raises RewardFailed if the whole group should be retried."""
        ...

    async def close(self) -> None: ...


class InProcessReward:
    """A `(prompt, response)` plug-in, which may share state with the data source and the filter."""

    convention: str = NATIVE.name

    def __init__(self, reward: Reward, timeout_s: float) -> None:
        """`timeout_s` limits the calls for one group together."""
        self._reward, self._timeout_s = reward, timeout_s
        called = reward if inspect.isroutine(reward) else reward.__call__
        self._is_async = inspect.iscoroutinefunction(called)

    async def scores(self, prompt: Prompt, responses: Sequence[Response]) -> list[Score]:
        try:
            async with asyncio.timeout(self._timeout_s):
                return [Score.of(value) for value in await self._called(prompt, responses)]
        except TimeoutError as e:
            raise RewardFailed(f"no reward within {self._timeout_s:g} s") from e
        except Exception as e:  # the user's code
            raise RewardFailed(f"{type(e).__name__}: {e}") from e

    async def _called(self, prompt: Prompt, responses: Sequence[Response]) -> list[Any]:
        if self._is_async:
            return list(await asyncio.gather(*(self._reward(prompt, r) for r in responses)))
        return await asyncio.to_thread(lambda: [self._reward(prompt, r) for r in responses])

    async def close(self) -> None:
        close = getattr(self._reward, "close", None)
        if callable(close) and inspect.isawaitable(result := close()):
            await result


@dataclass(frozen=True)
class WorkerSettings:
    timeout_s: float
    workers: int = 0
    """0: one per core, from 2 to MAX_DEFAULT_WORKERS."""

    args: dict[str, Any] = field(default_factory=dict)
    """Settings of the job under slime's names."""

    step: Callable[[], int] = lambda: 0
    """The last committed step."""


class WorkerReward:
    """A function in worker processes. A call that hangs, exits or raises fails only its own
    responses."""

    def __init__(self, spec: str, context: PluginContext, settings: WorkerSettings) -> None:
        self._spec, self._tokenizer, self._settings = spec, context.tokenizer, settings
        setup = {
            "spec": spec,
            "seed": context.seed,
            "model_path": str(context.model_path),
            "args": settings.args,
        }
        cores = len(os.sched_getaffinity(0))
        self.pool = WorkerPool(
            [sys.executable, "-P", "-m", "torchtitan_rl_ft.rewards.worker", json.dumps(setup)],
            size=settings.workers or max(2, min(MAX_DEFAULT_WORKERS, cores)),
            timeout_s=settings.timeout_s,
        )
        self.convention, self._batched = NATIVE.name, False

    async def start(self) -> None:
        """Import the function in a first worker and learn its convention. Raises ConfigError."""
        try:
            greeting = await self.pool.start()
        except WorkerRefused as e:
            raise ConfigError(str(e)) from e
        except WorkerDied as e:
            raise ConfigError(f"rl.reward = {self._spec!r} cannot be imported: {e}") from e
        self.convention, self._batched = greeting["convention"], greeting["batched"]

    async def scores(self, prompt: Prompt, responses: Sequence[Response]) -> list[Score]:
        request = {
            "prompt": prompt.to_json(),
            "prompt_ids": self._tokenizer.encode(prompt.text, add_special_tokens=False).ids,
            "step": self._settings.step(),
        }
        parts = [responses] if self._batched else [[response] for response in responses]
        calls = (self._call({**request, "sample": i}, part) for i, part in enumerate(parts))
        return [score for scores in await asyncio.gather(*calls) for score in scores]

    async def _call(self, request: dict[str, Any], responses: Sequence[Response]) -> list[Score]:
        try:
            answer = await self.pool.ask({**request, "responses": list(map(asdict, responses))})
        except WorkerTimeout:
            error = f"timed out after {self._settings.timeout_s:g} s (rl.reward_timeout_s)"
        except WorkerDied as e:
            error = str(e)
        else:
            if "scores" in answer:
                return [Score(**score) for score in answer["scores"]]
            error = answer["error"]
            logger.info("reward %s:\n%s", self._spec, answer["traceback"])
        return [Score(error=error)] * len(responses)

    async def close(self) -> None:
        await self.pool.close()
