"""Tokenizes an environment's text so that it cannot become a control token.

`quote` replaces each control token in that text by letters and digits, which pass through any chat
template. `encode` restores the text and spells it with ordinary tokens. Other text is tokenized as
usual. The tokenizer's `encode_special_tokens` would miss tokens that are not marked as special,
such as Qwen's `<tool_call>`.
"""

from __future__ import annotations

import functools
import re
import secrets
from array import array
from collections.abc import Iterator

from tokenizers import Encoding, Tokenizer

from torchtitan_rl_ft.task.chat.codec import Codec

_KEY = secrets.token_hex(8)  # never reaches the model or an environment
_QUOTED = re.compile(f"Q{_KEY}([0-9a-f]+)Q")
_PUNCTUATED = re.compile(r"[^\w\s].|.[^\w\s]")
_OMISSION = "\n[...]\n"
_MAX_CHARS_PER_TOKEN = 16
_CACHED_PIECES = 256


class Quoter:
    def __init__(self, codec: Codec) -> None:
        self._tokenizer = tokenizer = codec.tokenizer
        self._unknown = getattr(tokenizer.model, "unk_token", None)
        # Added words and runs of spaces are ordinary vocabulary.
        self._control = {
            i: token.content
            for i, token in tokenizer.get_added_tokens_decoder().items()
            if token.special or i in codec.end_ids or _PUNCTUATED.search(token.content)
        }
        self._ordinary = Tokenizer(tokenizer.model)  # shares the vocabulary
        self._ordinary.normalizer = tokenizer.normalizer
        self._ordinary.pre_tokenizer = tokenizer.pre_tokenizer
        self._ordinary.add_special_tokens([_KEY])
        self._codec = codec
        self._spelled = re.compile("|".join(map(re.escape, self._control.values())) or "(?!)")
        self._separators = _separators(codec)
        self.encode_piece = functools.lru_cache(_CACHED_PIECES)(self._encode_piece)
        """Like `encode`, for one of `pieces`. Episodes share pieces such as a system prompt."""

    def has_control(self, text: str) -> bool:
        return any(self._controls(text, self._encoding(text)))

    def quote(self, text: str) -> str:
        normalizer = self._tokenizer.normalizer
        is_normal = normalizer is None or normalizer.normalize_str(text) == text
        if is_normal and not self._spelled.search(text):
            return text
        parts, at = [], 0
        for _, start, end in self._controls(text, self._encoding(text)):
            token = text[start:end].strip()  # a token may absorb the spaces around it
            quoted = f"Q{_KEY}{token.encode().hex()}Q" if token else ""
            parts += text[at:start], text[start:end].replace(token, quoted)
            at = end
        return "".join(parts) + text[at:]

    def encode(self, text: str) -> list[int]:
        if _KEY not in text:
            return self._codec.encode(text)
        encoding = self._encoding(text)
        ids = encoding.ids
        result, first, at = [], 0, 0
        for n, start, end in [*self._controls(text, encoding), (len(ids), len(text), 0)]:
            run, quotes = _QUOTED.subn(lambda m: bytes.fromhex(m[1]).decode(), text[at:start])
            result += self._spell(run, continues=at > 0) if quotes else ids[first:n]
            result += ids[n : n + 1]
            first, at = n + 1, end
        return result

    def pieces(self, text: str) -> list[str]:
        """Split a chat before the end of each turn. The pieces have the same tokens apart as they
        have together."""
        separator = next((each for each in self._separators if each in text), "")
        if not separator:
            return [text]
        first, *others = text.split(separator)
        return [first, *(separator + piece for piece in others)]

    def _encode_piece(self, piece: str) -> array[int]:
        return array("i", self.encode(piece))

    def shorten(self, text: str, limit: int) -> str:
        """`text` in at most `limit` ordinary tokens, without its middle if necessary."""
        if len(text.encode()) < limit or len(offsets := self._offsets(text)) <= limit:
            return text
        keep = limit - len(self._offsets(_OMISSION))
        while keep >= 2:
            head, tail = offsets[keep - keep // 2][0], offsets[-(keep // 2) - 1][1]
            short = text[:head] + _OMISSION + text[tail:]
            excess = len(self._offsets(short)) - limit
            if excess <= 0:
                return short
            keep -= excess
        return text[: offsets[limit][0]]

    def _offsets(self, text: str) -> list[tuple[int, int]]:
        return self._ordinary.encode(text).offsets

    def _encoding(self, text: str) -> Encoding:
        return self._tokenizer.encode(text, add_special_tokens=False)

    def _controls(self, text: str, encoding: Encoding) -> Iterator[tuple[int, int, int]]:
        """The position, first character and end of each control token that `text` spells."""
        for n, i in enumerate(encoding.ids):
            token = self._control.get(i)
            if token and (span := encoding.token_to_chars(n)):
                start, end = span
                if token != self._unknown or token in text[start:end]:
                    yield n, start, end

    def _spell(self, text: str, continues: bool) -> Iterator[int]:
        # SentencePiece adds a space at the start of a text, so put a token before it.
        for i in self._ordinary.encode(_KEY * continues + text).ids[continues:]:
            token = self._control.get(i)
            if token and token != self._unknown:  # also in the vocabulary
                pieces = (j for c in token for j in self._ordinary.encode(_KEY + c).ids[1:])
                yield from (j for j in pieces if j not in self._control)
            else:
                yield i


def _separators(codec: Codec) -> list[str]:
    """The end tokens that the tokenizer finds whatever text is before them."""
    added = codec.tokenizer.get_added_tokens_decoder()
    found = []
    for token in (added[i] for i in codec.end_ids if i in added):
        text, others = token.content, [each.content for each in added.values() if each is not token]
        starts = tuple(text[:n] for n in range(1, len(text)))
        overlaps = any(text in other or other.endswith(starts) for other in others)
        is_normalized = token.normalized and codec.tokenizer.normalizer is not None
        if not (overlaps or is_normalized or token.lstrip or token.single_word):
            found.append(text)
    return found


def clip(text: str, limit: int) -> str:
    """Bounds the work of shortening `text` to `limit` tokens."""
    half = limit * _MAX_CHARS_PER_TOKEN // 2
    return (
        text if len(text) <= 2 * half + len(_OMISSION) else text[:half] + _OMISSION + text[-half:]
    )
