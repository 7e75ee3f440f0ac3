"""The tags between which models think. Answers, stop strings and tool calls do not count there."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tokenizers import Tokenizer

THINK = "<think>"
_CHANNEL_NAME = "thought"  # ordinary text after the token

END_TAGS = {
    THINK: "</think>",
    "<seed:think>": "</seed:think>",
    "[THINK]": "[/THINK]",
    f"<|channel>{_CHANNEL_NAME}": "<channel|>",
}
"""By start tag: that of most families, of Seed-OSS, of Ministral 3, and of Gemma 4."""


@dataclass(frozen=True)
class Thinking:
    """Finds the thoughts in a reply."""

    start_tags: tuple[str, ...] = tuple(END_TAGS)
    opened: str = ""
    """The start tag of a thought that the prompt has begun, if any."""

    @classmethod
    def of(cls, tokenizer: Tokenizer) -> Thinking:
        """Any model can be asked to use `<think>`. Another tag counts only for a model that has a
        token for it, because a task may also use `[THINK]` as a heading that nothing closes."""
        ids = {tag: tokenizer.token_to_id(tag.removesuffix(_CHANNEL_NAME)) for tag in END_TAGS}
        return cls(tuple(tag for tag in END_TAGS if tag == THINK or ids[tag] is not None))

    @property
    def tags(self) -> list[str]:
        return [*self.start_tags, *(END_TAGS[tag] for tag in self.start_tags)]

    def after_prompt(self, prompt: str) -> Thinking:
        """Only a tag at the prompt's end opens a thought: another may be part of an instruction."""
        opened = next(filter(prompt.rstrip().endswith, self.start_tags), "")
        return replace(self, opened=opened)

    def after(self, text: str) -> Thinking:
        """For the rest of a reply that begins with `text`."""
        unclosed = (tag for tag, _, end in self._thoughts(text) if end is None)
        return replace(self, opened=next(unclosed, ""))

    def spans(self, text: str) -> Iterator[tuple[int, int]]:
        """Each thought, from behind its start tag to behind the white space after its end tag."""
        for _, start, end in self._thoughts(text):
            yield start, len(text) if end is None else end

    def _thoughts(self, text: str) -> Iterator[tuple[str, int, int | None]]:
        """The start tag and the span of each thought. One that is still open has no end."""
        next_tag, at = re.compile("|".join(map(re.escape, self.start_tags))), 0
        text = self.opened + text
        while start := next_tag.search(text, at):
            end = re.compile(rf"{re.escape(END_TAGS[start[0]])}\s*").search(text, start.end())
            yield start[0], start.end() - len(self.opened), end and end.end() - len(self.opened)
            at = end.end() if end else len(text)
