"""Finds where a stop string ends a reply, in its text and in its tokens."""

from __future__ import annotations

import bisect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tokenizers import Tokenizer

from torchtitan_rl_ft.task.chat.thinking import END_TAGS, Thinking


@dataclass(frozen=True)
class StopStrings:
    """A model that thinks about its answer's format writes the stop string too early. So one does
    not count inside thinking, or in the blank lines after it, unless it contains an end tag."""

    strings: Sequence[str]
    thinking: Thinking = Thinking()
    count_in_thinking: bool = False

    def cut(self, text: str, *, keep: bool) -> str:
        """`text` up to the first stop string, with that string if `keep`."""
        return text[: min((span[keep] for span in self._spans(text)), default=None)]

    def first(self, text: str) -> str:
        """The stop string at which `text` is cut, if any."""
        return text[slice(*min(self._spans(text), default=(0, 0)))]

    def length(self, tokenizer: Tokenizer, ids: Sequence[int]) -> int | None:
        """The number of tokens up to the one that completes the first stop string, if any."""

        def stopped(n: int) -> bool:
            return any(self._spans(decode(tokenizer, ids[:n])))

        if not (self.strings and stopped(len(ids))):
            return None
        if not stopped(len(ids) - 1):
            return len(ids)
        return bisect.bisect_left(range(len(ids)), True, key=stopped)

    def _spans(self, text: str) -> Iterator[tuple[int, int]]:
        """The first place of each string between any two thoughts."""
        thoughts = self.thinking.spans(text) if self.strings else ()
        outside = [0, *(at for span in thoughts for at in span), len(text)]
        for string in filter(None, self.strings):
            ends_thought = any(tag in string for tag in END_TAGS.values())
            edges = [0, len(text)] if self.count_in_thinking or ends_thought else outside
            for start, end in zip(edges[::2], edges[1::2], strict=True):
                at = text.find(string, max(0, start - len(string) + 1), end)
                if at >= 0:
                    yield at, at + len(string)


def decode(tokenizer: Tokenizer, ids: Sequence[int]) -> str:
    """With special tokens, as SGLang matches. Unlike `Tokenizer.decode`, this releases the GIL."""
    return tokenizer.decode_batch([list(ids)], skip_special_tokens=False)[0]
