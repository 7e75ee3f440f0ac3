"""Turns the requests of an agent into the tokens that a server would give the model.

Each request is rendered whole, because a template may write a message differently once others
follow it. Qwen3's drops the thinking from before the last question. Escaping and tokenizing take
most of the time, so those are done only for text that the episode has not had before.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from typing import Any

from torchtitan_rl_ft.task.chat.dialogue import Cache, ChatFormat, Dialogue
from torchtitan_rl_ft.task.data.messages import Messages
from torchtitan_rl_ft.task.plugins.protocols import Prompt


class Contexts:
    """Renders and tokenizes the requests of one episode. The methods may run in any thread."""

    def __init__(self, chat: ChatFormat, prompt: Prompt) -> None:
        self._chat, self._prompt = chat, prompt
        self._shortened: dict[str, str] = {}
        self._cache: Cache = {}
        self._tokens: dict[str, array[int]] = {}

    def shorten(self, message: dict[str, Any]) -> dict[str, Any]:
        """Return `message`, or a marked copy if it is a tool's result that has to be cut to
        `environment.max_observation_tokens`."""
        if message["role"] != "tool":
            return message
        whole = message["content"]
        if whole not in self._shortened:
            self._shortened[whole] = self._chat.shorten(whole)
        short = self._shortened[whole]
        return message if short == whole else message | {"content": short, "cut": True}

    def text(self, messages: Messages, tools: list[Any], arguments: dict[str, Any]) -> str:
        """Render a request that has these template `arguments`. The caller must not change the
        messages afterwards. Raises ValueError if the template refuses them."""
        return self._chat.render(self._prompt, messages, tools, arguments, self._cache)

    def forget_messages(self) -> None:
        """Stop keeping the messages of earlier requests alive. Escaped texts stay cached."""
        self._cache = {key: found for key, found in self._cache.items() if isinstance(key[1], str)}

    def encode(self, text: str) -> array[int]:
        """Tokenize a result of the method `text`."""
        quoter, ids = self._chat.quoter, array("i")
        for piece in quoter.pieces(text):
            if piece not in self._tokens:
                self._tokens[piece] = quoter.encode_piece(piece)
            ids += self._tokens[piece]
        return ids

    def dialogue(
        self, messages: Messages, tools: list[Any], arguments: dict[str, Any], ids: Sequence[int]
    ) -> Dialogue:
        """Return the dialogue of a sequence that begins with this request and its tokens."""
        return self._chat.dialogue(self._prompt, messages, tools, arguments, ids, self._cache)

    def of(self, messages: Messages, tools: list[Any], arguments: dict[str, Any]) -> array[int]:
        """Return the tokens of a request, without keeping its messages. Raises ValueError if the
        template refuses it."""
        cache = dict(self._cache)
        return self.encode(self._chat.render(self._prompt, messages, tools, arguments, cache))
