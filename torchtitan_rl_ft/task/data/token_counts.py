"""Measures prompts in tokens for the start checks, and tokenizes each text only once.

A command opens its data several times, and a resume does so again. So the counts of much text are
cached, by the tokenizer and the text itself.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import tokenizers
from xxhash import xxh3_128_digest

from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.data import cache

BATCH_CHARS = 2 << 20
"""The text that is tokenized at once, on all cores. That takes about 50 times its size."""

CACHE_FROM_CHARS = 256 << 10
"""Less text is tokenized in about the time that it takes to identify a tokenizer."""

KEPT_TEXTS = 50_000


class Count(NamedTuple):
    tokens: int
    highest_id: int


class TokenCounts:
    """Describes the ids of `Codec.encode_prompt`."""

    def __init__(self, codec: Codec) -> None:
        self.codec = codec
        self._known: dict[bytes, Count] = {}

    @functools.cached_property
    def tokenizer_key(self) -> object:
        """Equal only for tokenizers that give the same ids."""
        tokenizer = self.codec.tokenizer
        definition = xxh3_128_digest(tokenizer.to_str().encode())
        return tokenizers.__version__, definition, tokenizer.encode_special_tokens

    def of(self, prompts: Iterable[str]) -> list[Count]:
        """The counts of a sample of the prompts, which must fit into memory together."""
        parts = list(map(self.codec.prompt_parts, prompts))
        keys = {text: xxh3_128_digest(text.encode()) for texts, _ in parts for text in texts}
        self._learn({key: text for text, key in keys.items() if key not in self._known})
        found = []
        for texts, images in parts:
            counts = [self._known[keys[text]] for text in texts]
            tokens = sum(c.tokens for c in counts) + sum(image.length for image in images)
            found.append(Count(tokens, max((c.highest_id for c in counts), default=0)))
        return found

    def at_most(self, limit: int, prompts: Iterable[str]) -> int:
        """How many of any number of prompts have at most `limit` tokens. Nothing is kept."""
        found = 0
        for batch in _batches(prompts):
            parts = list(map(self.codec.prompt_parts, batch))
            encoded = iter(self.codec.encode_all([text for texts, _ in parts for text in texts]))
            for texts, images in parts:
                tokens = sum(len(next(encoded)) for _ in texts)
                found += tokens + sum(image.length for image in images) <= limit
        return found

    def _learn(self, texts: dict[bytes, str]) -> None:
        if sum(map(len, texts.values())) < CACHE_FROM_CHARS:
            return self._tokenize(texts)
        request = "token counts", self.tokenizer_key
        self._known = (cache.recall(request, dict[bytes, Count]) or {}) | self._known
        new = {key: text for key, text in texts.items() if key not in self._known}
        if new:
            self._tokenize(new)
            cache.remember(request, dict(list(self._known.items())[-KEPT_TEXTS:]))

    def _tokenize(self, texts: dict[bytes, str]) -> None:
        encoded = (ids for b in _batches(texts.values()) for ids in self.codec.encode_all(b))
        for key, ids in zip(texts, encoded, strict=True):
            self._known[key] = Count(len(ids), max(ids, default=0))


def _batches(texts: Iterable[str]) -> Iterator[list[str]]:
    batch, size = [], 0
    for text in texts:
        batch.append(text)
        size = size + len(text)
        if size >= BATCH_CHARS:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
