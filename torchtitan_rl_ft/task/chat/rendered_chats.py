"""Recognizes a text prompt to which the job's chat template has already been applied."""

from __future__ import annotations

import re
from os.path import commonprefix
from typing import Any

from tokenizers import Tokenizer

from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate

_TAG = r"<[^<>\s]+>|\[[^][\s]+\]"


class RenderedChats:
    """A rendered chat begins as the template does, and has the template's change from the user's
    turn to the assistant's. A question that mentions a special token lacks one or the other."""

    def __init__(self, chat: ChatTemplate, arguments: dict[str, Any], tokenizer: Tokenizer) -> None:
        def frame(*roles: str, **extra: Any) -> list[str]:
            """The text before, between and after the messages. Empty if they are refused."""
            messages = [{"role": role, "content": "\0"} for role in roles]
            parts = (chat.try_render(messages, arguments | extra) or "").split("\0")
            return [part.strip() for part in parts] if len(parts) > len(roles) else ["", ""]

        head, *_, tail = frame("user")
        bos = ChatTemplate.plain(tokenizer).user_turn("")
        self._bos = bos if head.startswith(bos) else ""
        heads = (head, frame("system", "user")[0]) if chat.variables(arguments) else ()
        heads += tuple(each.removeprefix(bos).lstrip() for each in heads)
        self._starts = tuple(re.findall(f"{_TAG}|.+", each)[0] for each in heads if each)
        # Without what only the last turn has, such as <think>.
        self._change = commonprefix([tail, frame("user", "assistant", "user")[1]]) or tail
        self._ends = (tail, frame("user", add_generation_prompt=False)[-1] or tail)

    def text_of(self, prompt: object) -> str | None:
        """What the model gets for a rendered `prompt`, with at most one BOS. None for any other."""
        if not isinstance(prompt, str) or not prompt.lstrip().startswith(self._starts):
            return None
        # Plain words, as in "Answer:", may also be part of an example in a question.
        has_change = re.search(_TAG, self._change) and self._change in prompt
        if not (has_change or prompt.rstrip().endswith(self._ends)):
            return None
        return prompt if prompt.lstrip().startswith(self._bos) else self._bos + prompt
