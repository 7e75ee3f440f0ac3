"""What the episodes of a training set share, and the environments of all sets."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.config.derived.set_rewards import ENVIRONMENT, set_rewards
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.dialogue import ChatFormat
from torchtitan_rl_ft.task.environments.pool import EnvironmentPool
from torchtitan_rl_ft.task.plugins.protocols import Prompt


@dataclass
class JobEnvironment:
    config: Sections
    """With the set's own environment and token limits."""

    codec: Codec
    chat: ChatFormat
    pool: EnvironmentPool
    warn: Callable[[str], None]
    warned: Once = field(default_factory=Once)
    calls: int = 0
    """The number of running calls. Each has its own time limit."""

    tasks: set[asyncio.Task[None]] = field(default_factory=set)

    @property
    def code(self) -> str:
        """Names the environment in messages, by its key and value."""
        section = self.config.environment
        return f"{section.key} = {section.agent or section.factory or section.tools!r}"

    @property
    def rewards(self) -> list[str]:
        """The specs of the rewards that need an episode's instance."""
        return [*self.pool.hosted_rewards, *[ENVIRONMENT] * self.pool.has_reward]

    def hosted_rewards(self, prompt: Prompt) -> list[str]:
        """The specs of the prompt's reward functions that need an episode's instance."""
        own = set_rewards(self.config).get(prompt.data_set)
        hosted = self.pool.hosted_rewards
        return [spec for spec in (own.specs if own else hosted) if spec in hosted]

    async def end_episodes(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


@dataclass
class Environments:
    """Sets with equal `[environment]` keys share a pool."""

    by_set: dict[str, JobEnvironment] = field(default_factory=dict)
    """For the sets that have one. Without `data.sets`, the only name is empty."""

    def of(self, prompt: Prompt) -> JobEnvironment | None:
        return self.by_set.get("") or self.by_set.get(prompt.data_set)

    @property
    def pools(self) -> list[EnvironmentPool]:
        return list(dict.fromkeys(each.pool for each in self.by_set.values()))

    @property
    def calls(self) -> int:
        return sum(each.calls for each in self.by_set.values())

    @property
    def rewards(self) -> dict[str, list[str]]:
        """The `rewards` of each set."""
        return {name: each.rewards for name, each in self.by_set.items()}

    async def aclose(self) -> None:
        """All pools clean up at the same time, because they share one time limit."""
        await asyncio.gather(*(each.end_episodes() for each in self.by_set.values()))
        await asyncio.gather(*(pool.close() for pool in self.pools))
