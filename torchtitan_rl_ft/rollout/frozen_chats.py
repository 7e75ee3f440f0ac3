"""Renders an agent's request for a frozen group's model, and reads that model's reply."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta, Struct

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.dialogue import ChatFormat, Dialogue
from torchtitan_rl_ft.task.environments.protocol import Message, Tool
from torchtitan_rl_ft.task.plugins.protocols import Prompt


class Sampling(Struct):
    """The defaults are those of OpenAI's API."""

    temperature: Annotated[float, Meta(ge=0)] = 1.0
    top_p: Annotated[float, Meta(gt=0, le=1)] = 1.0
    top_k: Annotated[int, Meta(ge=-1)] = -1
    seed: int | None = None


class Chat(Struct):
    """A request that task/environments/asides.py sends."""

    group: str
    """Empty for the policy, whose tokens are only counted."""

    messages: list[Message]
    tools: list[Tool]
    arguments: dict[str, Any]
    stop: list[str]
    max_tokens: int
    parallel_calls: bool
    sampling: Sampling | None = None
    """None if only the number of tokens is wanted."""

    key: str = ""
    """Unique in the episode, and the same in a replay."""


class Completion(Struct):
    """The answer to a `Chat`. The journal stores it."""

    prompt_tokens: int
    exceeded: int = 0
    """If set, there is no reply, because the prompt leaves no room within this limit."""

    message: Message = {}
    finish_reason: str = "stop"
    stop_string: str = ""
    completion_tokens: int = 0


class FrozenFormat:
    """A model's own chat format. The job's keys for data and episodes are the policy's."""

    def __init__(self, codec: Codec, folder: Path) -> None:
        """Raises ConfigError."""
        served = Sections(environment=EnvironmentSection(agent=__name__))
        self._chat = ChatFormat(served, codec, folder, warn=lambda about_deployment: None)

    def open(self, chat: Chat) -> Dialogue:
        """Raises ValueError if the template refuses the request."""
        return self._chat.open(Prompt(""), chat.messages, chat.tools, chat.arguments)


def completion(chat: Chat, dialogue: Dialogue, reply: Sample) -> Completion:
    """As on a real server, calls stay in the text if one of them is malformed."""
    ids, is_cut = reply.output_ids, reply.finish_reason == "length"
    message = dialogue.parse(ids, truncated=is_cut, stop=chat.stop)
    calls = message.get("tool_calls", [])[: sys.maxsize if chat.parallel_calls else 1]
    if any("error" in call for call in calls):
        message, calls = dialogue.parse(ids, stop=chat.stop, tool_choice="none"), []
    return Completion(
        len(dialogue.prompt_ids),
        message=message | {"tool_calls": calls},
        finish_reason="tool_calls" if calls else "length" if is_cut else "stop",
        stop_string=dialogue.stop_string(ids, None, chat.stop),
        completion_tokens=len(ids),
    )
