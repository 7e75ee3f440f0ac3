"""Turns prompts into tokens, and sampled tokens into the text that rewards and dumps get."""

from __future__ import annotations

import functools
import itertools
import re
import sys
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tokenizers import Tokenizer

from torchtitan_rl_ft.data.call_messages import shaped
from torchtitan_rl_ft.data.call_tokens import RESULT_TOKENS
from torchtitan_rl_ft.data.chat_template import ChatTemplate
from torchtitan_rl_ft.data.messages import Messages
from torchtitan_rl_ft.data.stop_strings import StopStrings, opens_thinking
from torchtitan_rl_ft.data.tool_calls import new_call
from torchtitan_rl_ft.images.marks import MARK, marks_in, split
from torchtitan_rl_ft.images.tokens import ImageTokens
from torchtitan_rl_ft.models.hf_config import configured_token_ids
from torchtitan_rl_ft.models.tokenizer import STANDARD_TOKENS, load_tokenizer, named_tokens
from torchtitan_rl_ft.models.vision import Vision, vision_of
from torchtitan_rl_ft.plugins.protocols import Response

# Fine-tunes keep the end and padding tokens of their base model without naming them in any file.
_END_OR_PADDING = re.compile(
    r"^</s>$|end.?of.?(text|turn|sentence)|im_end|(?<![a-z])(eo[mst]|pad)(?![a-z])", re.IGNORECASE
)
_MESSAGE = "0message0"


@dataclass(frozen=True)
class Codec:
    tokenizer: Tokenizer
    end_ids: Sequence[int]
    """The tokens that end a response. The first is the one that the model should use."""

    hidden_ids: Collection[int]
    """Left out of a response's text: end, padding, start and unknown tokens, but no tags."""

    stop: Sequence[str] = ()
    """The strings that end every reply. Its text keeps them, because rewards look for them."""

    folder: Path | None = None
    max_image_pixels: int = sys.maxsize

    @classmethod
    def of(cls, folder: Path, stop_ids: Sequence[int] = (), stop: Sequence[str] = ()) -> Codec:
        """`stop_ids` end a response besides the model's end tokens. Raises ModelConfigError."""
        tokenizer = load_tokenizer(folder)
        added = tokenizer.get_added_tokens_decoder()
        named = {name: tokenizer.token_to_id(text) for name, text in named_tokens(folder).items()}
        own = {named.get("eos_token"), *configured_token_ids(folder, "eos_token_id")}
        own.update(_result_starts(folder, tokenizer))
        ends = sorted(i for i in own if i is not None)
        turn_end = _turn_end(folder, tokenizer, ends)
        never_written = {*map(named.get, STANDARD_TOKENS)}
        never_written.update(configured_token_ids(folder, "pad_token_id", "bos_token_id"))
        hidden = {
            i
            for i, token in added.items()
            if token.special and (i in never_written or _END_OR_PADDING.search(token.content))
        }
        hidden.update(turn_end)
        stops = [*ends, *(i for i in stop_ids if i in added and added[i].special)]
        # A response that stops at </answer> keeps that tag.
        hidden.update(i for i in stops if i in added and not _closes_tag(tokenizer, i))
        end_ids = tuple(dict.fromkeys([*turn_end, *ends, *stop_ids]))
        return cls(tokenizer, end_ids, hidden, stop, folder)

    @functools.cached_property
    def vision(self) -> Vision | None:
        """Read on first use, because text needs no image processor. Raises ModelConfigError."""
        return vision_of(self.folder) if self.folder else None

    def encode(self, text: str) -> list[int]:
        return self.tokenizer.encode(text, add_special_tokens=False).ids

    def images(self, prompt: str) -> list[ImageTokens]:
        """Empty if the model cannot see, for which a mark is plain text."""
        marks = marks_in(prompt)
        return [self.vision.tokens(mark, self.max_image_pixels) for mark in marks if self.vision]

    def seen_sizes(self, prompt: str) -> list[tuple[int, int]]:
        marks = marks_in(prompt)
        return [self.vision.seen_size(mark, self.max_image_pixels) for mark in marks if self.vision]

    def encode_prompt(self, text: str) -> list[int]:
        """Like `encode`, but each mark becomes the ids of its image (images/tokens.py)."""
        images = self.images(text)
        if not (images and self.vision):
            return self.encode(text)
        framed = MARK.sub(rf"{self.vision.before}\g<0>{self.vision.after}", text)
        ids, *rest = (self.encode(part) for part in split(framed) if isinstance(part, str))
        for image, following in zip(images, rest, strict=True):
            ids += image.ids() + following
        return ids

    def decodable(self, ids: list[int]) -> list[int]:
        """A prompt's ids as the model's processor gives them, with its token for each image id."""
        if min(ids, default=0) >= 0:
            return ids
        vision = self.vision
        if not vision:
            return ids
        token = vision.placeholder.removeprefix(vision.before).removesuffix(vision.after)
        image_id = self.encode(token)[0]
        return [image_id if i < 0 else i for i in ids]

    def response_text(self, ids: Sequence[int]) -> str:
        shown = list(itertools.filterfalse(self.hidden_ids.__contains__, ids))
        return self.tokenizer.decode(shown, skip_special_tokens=False)

    def reply_text(self, ids: Sequence[int], prompt_ids: Sequence[int] = ()) -> str:
        """The text of one reply, without what its last token has after a stop string."""
        return self._stops(self.stop, prompt_ids).cut(self.response_text(ids), keep=True)

    def unknown_tokens(self, text: str) -> int:
        """How many tokens of `text` stand for something that the vocabulary lacks."""
        if (unknown := getattr(self.tokenizer.model, "unk_token", None)) is None:
            return 0
        count = sum(self.tokenizer.id_to_token(i) == unknown for i in self.encode(text))
        return max(0, count - text.count(unknown))

    def as_sampled(
        self, text: str, prompt_ids: Sequence[int] = (), stop: Sequence[str] = ()
    ) -> Response:
        """What a reward gets if the model writes `text` and stops. Text outside the vocabulary
        stays as it is, so that any reward can be tried with the toy model. `stop` adds strings."""
        ids = [*self.encode(text), *self.end_ids[:1]]
        length = next((n for n, i in enumerate(ids, 1) if i in self.end_ids), len(ids))
        ids = ids[:length]
        stops = self._stops([*self.stop, *stop], prompt_ids)
        ids = ids[: stops.length(self.tokenizer, ids)]
        if not self.unknown_tokens(text):
            text = self.response_text(ids)
        return Response(stops.cut(text, keep=True), ids, "stop")

    def _stops(self, strings: Sequence[str], prompt_ids: Sequence[int]) -> StopStrings:
        return StopStrings(strings, opens_thinking(self.tokenizer, prompt_ids))


def _turn_end(folder: Path, tokenizer: Tokenizer, ends: Sequence[int]) -> list[int]:
    """The added token with which the chat template closes an assistant's turn, if any."""
    chat = [{"role": role, "content": _MESSAGE} for role in ("user", "assistant", "user")]
    try:
        _, *gaps, _ = ChatTemplate.of(folder).render(chat).split(_MESSAGE)
        after_user, after_assistant = (_nonblank_ids(tokenizer, gap) for gap in gaps)
    except ValueError:  # it cannot render a dialogue; the prompt source reports a broken template
        return []
    match after_assistant:
        case [tag, end, *_] if _closes_tag(tokenizer, tag) and tag not in ends:
            closing = [end if end in (*ends, *after_user[:1]) else tag]  # </answer><|im_end|>
        case _:
            closing = after_assistant[:1]
    return [i for i in closing if i in tokenizer.get_added_tokens_decoder()]


def _result_starts(folder: Path, tokenizer: Tokenizer) -> list[int]:
    """The token with which the model asks for the results of its calls, if the template has one."""
    chat: Messages = [{"role": role, "content": _MESSAGE} for role in ("user", "assistant", "tool")]
    chat[1]["tool_calls"] = [new_call("f", {})]
    starts = []
    for token, form in RESULT_TOKENS.items():
        with suppress(ValueError):  # the template takes no calls, or the prompt source reports it
            if (token_id := tokenizer.token_to_id(token)) is not None:
                messages = shaped(chat, form, "objects")
                text = ChatTemplate.of(folder).render(messages, {"add_generation_prompt": True})
                if token in text:
                    starts.append(token_id)
    return starts


def _nonblank_ids(tokenizer: Tokenizer, text: str) -> list[int]:
    """The tokens that spell part of `text`, which an unknown token does not."""
    ids = tokenizer.encode(text, add_special_tokens=False).ids
    pieces = (tokenizer.decode([i], skip_special_tokens=False).strip() for i in ids)
    return [i for i, piece in zip(ids, pieces, strict=True) if piece and piece in text]


def _closes_tag(tokenizer: Tokenizer, token_id: int) -> bool:
    text = tokenizer.id_to_token(token_id) or ""
    return "/" in text and tokenizer.token_to_id(text.replace("/", "", 1)) is not None
