"""Turns an episode's messages into one append-only row of tokens, and replies into messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.data.codec import Codec
from torchtitan_rl_ft.data.messages import Messages
from torchtitan_rl_ft.plugins.protocols import Prompt


class ChatFormat:
    """How a job's model writes dialogues and tool calls."""

    def __init__(
        self, config: Sections, codec: Codec, model_path: Path, warn: Callable[[str], None]
    ) -> None:
        """Raises ConfigError."""
        raise NotImplementedError

    def messages(self, prompt: Prompt) -> Messages:
        """The messages that the environment starts from, with the system prompt."""
        raise NotImplementedError

    def open(self, prompt: Prompt, messages: Messages, tools: list[dict[str, Any]]) -> Dialogue:
        """`messages` and `tools` are the result of the environment's `reset`. Raises ValueError if
        the chat template refuses them."""
        raise NotImplementedError


class Dialogue:
    """Has no state that changes, so a recovered episode opens it again."""

    prompt_ids: list[int]

    def parse(self, reply_ids: Sequence[int], *, truncated: bool = False) -> dict[str, Any]:
        """The assistant's message. It has no calls if it is truncated or there are no tools."""
        raise NotImplementedError

    def observe(
        self, reply_ids: Sequence[int], observations: Messages
    ) -> tuple[Messages, list[int]]:
        """The observations as the model sees them (within environment.max_observation_tokens), and
        all tokens between this reply and the next. Raises ValueError."""
        raise NotImplementedError
