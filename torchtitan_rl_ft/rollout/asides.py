"""Answers an agent's token counts and its requests for frozen groups, beside its episode's turns.

A frozen group's reply is journaled before the agent gets it, so a replay gets the same one. It is
in no sequence of tokens, and so is never trained on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import msgspec

from torchtitan_rl_ft.rollout.episode_state import EpisodeState, FrozenReply
from torchtitan_rl_ft.rollout.frozen_chats import Chat, Completion
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed
from torchtitan_rl_ft.task.environments.pool import InstanceLost
from torchtitan_rl_ft.task.plugins.failures import Failure
from torchtitan_rl_ft.task.rewards.judge import JudgeError


@dataclass(frozen=True)
class AsideAnswers:
    """Answers for one episode.

    Attributes:
        state: The episode's state, with the replies that the journal has.
        seed: The episode's seed. The episodes of a group thus get the same reply to one request.
        keep: Applies a record to `state`, and returns once the journal has it.
    """

    state: EpisodeState
    seed: int
    keep: Callable[[FrozenReply], Awaitable[None]]

    async def __call__(
        self, question: bytes, complete: Callable[[Chat, int], Awaitable[Completion]]
    ) -> str:
        """Raises JudgeError if the request is at fault, and InstanceLost if the group fails."""
        try:
            chat = msgspec.json.decode(question, type=Chat)
            if not chat.group:
                result = Completion(await asyncio.to_thread(self._count, chat))
            elif (result := self.state.frozen_replies.get(chat.key)) is None:
                result = await complete(chat, self.seed)
                if chat.key and self.state.end is None:
                    await self.keep(FrozenReply(chat.key, result))
        except GenerationFailed as e:  # the agent must not score this as the model's failure
            error = f"a frozen group cannot answer the agent: {e}"
            raise InstanceLost(Failure(error, blameless=True)) from e
        except ValueError as e:
            raise JudgeError(f"the request cannot be answered: {e}") from e
        return msgspec.json.encode(result).decode()

    def _count(self, chat: Chat) -> int:
        contexts = self.state.contexts
        messages = [contexts.shorten(each) for each in chat.messages]
        return len(contexts.of(messages, chat.tools, chat.arguments))
