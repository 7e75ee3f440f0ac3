"""Finds the assistant's turn at the end of a prompt, and whether it has begun a thought.

A template or a prefilled message can write words after `<think>`, and a question can mention that
tag. So the prompt's text alone does not tell whether a thought is open. The chat template does,
because it shows where the assistant's turn begins.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from os.path import commonprefix
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.stop_strings import decode
from torchtitan_rl_ft.task.chat.thinking import END_TAGS, Thinking

_TAG_TOKENS = 16
"""This many tokens hold a start tag and the white space after it."""

_THINKING_TAG = re.compile("|".join(map(re.escape, [*END_TAGS, *END_TAGS.values()])))


@dataclass(frozen=True)
class LastTurn:
    """Reads the last turn of one model's prompts."""

    tokenizer: Tokenizer
    end_ids: Collection[int]
    """The tokens that end a turn."""

    header: str
    """The result of `assistant_header`."""

    def thinking(self, prompt_ids: Sequence[int]) -> Thinking:
        """Return the model's thinking tags, and the one that the prompt leaves open, if any.

        In a prompt without the header, only a tag at the very end opens a thought.
        """
        start = max(0, len(prompt_ids) - _TAG_TOKENS)
        if self.header:
            ends = (i for i in reversed(range(len(prompt_ids))) if prompt_ids[i] in self.end_ids)
            start = min(start, next(ends, 0))
        # Negative ids stand for images.
        text = decode(self.tokenizer, [i for i in prompt_ids[start:] if i >= 0])
        thinking = Thinking.of(self.tokenizer).after_prompt(text)
        if thinking.opened or not self.header or self.header not in text:
            return thinking
        return thinking.after(text.rpartition(self.header)[2])


def assistant_header(model: Path) -> str:
    """Return the text after which the assistant's turn begins, such as `<|im_start|>assistant`.

    It is empty if the model has no chat template, or a broken one, which the prompt source reports.
    """
    try:
        chat = ChatTemplate.of(model)
    except ValueError:
        return ""

    def after_question(*later: str, **arguments: Any) -> str:
        messages = [{"role": role, "content": "\0"} for role in ("user", *later)]
        return f"{chat.try_render(messages, arguments) or ''}\0".split("\0")[1]

    asked = after_question()
    answered = after_question("assistant", "user") or asked
    closing = commonprefix([asked, after_question(add_generation_prompt=False)])
    header = _THINKING_TAG.split(asked.removeprefix(closing))[0].strip()
    if not header:  # The reply follows the end of the user's turn, as after Mistral's [/INST].
        return commonprefix([asked, answered]).strip()
    while header not in answered:  # Leave out the words that only a new turn begins with.
        header = header[:-1]
    return header.strip()
