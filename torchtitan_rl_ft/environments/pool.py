"""The worker processes that host a job's environment, one for each running episode."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.environments.protocol import Message, Tool
from torchtitan_rl_ft.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.rewards.scores import Score

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved


class InstanceLost(Exception):
    """The worker ended, or the environment raised. The message says what and where."""


class CallTimeout(InstanceLost):
    """A call exceeded environment.timeout_s, and its worker was killed."""


@dataclass(frozen=True)
class Step:
    messages: list[Message]
    reward: float | None
    done: bool
    snapshot: str | None
    """Only with the recovery "resume", of an environment that has `state_dict`."""


class Instance:
    """One episode's environment. Methods raise InstanceLost; only `release` may follow that."""

    async def reset(self, row: dict[str, Any], seed: int) -> tuple[list[Message], list[Tool]]:
        """Waits while the environment is busy."""
        raise NotImplementedError

    async def restore(self, snapshot: str) -> None:
        """After `reset`."""
        raise NotImplementedError

    async def step(self, message: Message, episode: str, turn: int) -> Step:
        """`episode` is a unique id, and `turn` counts from 1. Adds the ids of the calls."""
        raise NotImplementedError

    async def finish(
        self, prompt: Prompt, response: Response
    ) -> tuple[float | None, dict[str, Score]]:
        """The result of `get_reward`, and that of each hosted reward by its spec."""
        raise NotImplementedError

    def release(self) -> None:
        """Close the episode in the background, then free the worker. Never raises."""
        raise NotImplementedError


class EnvironmentPool:
    recovery: str
    """environment.recovery, with "auto" resolved."""

    has_reward: bool
    """The environment itself gives rewards, from `step` or `get_reward`."""

    hosted_rewards: list[str]
    """The specs in rl.reward that take `environments`, and so run in these workers."""

    @classmethod
    async def open(
        cls, resolved: Resolved, warn: Callable[[str], None], step: Callable[[], int] = lambda: 0
    ) -> EnvironmentPool:
        """Import the environment. `step` gives the last committed step. Raises ConfigError."""
        raise NotImplementedError

    async def acquire(self) -> Instance:
        """Wait for a worker, first come first served. Raises InstanceLost."""
        raise NotImplementedError

    async def close(self) -> None:
        raise NotImplementedError
