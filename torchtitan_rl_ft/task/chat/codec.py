"""Converts between text and the model's tokens, and knows which tokens end a response.

Rollout uses one `Codec` to tokenize prompts, and to decode sampled tokens into the text that reward
functions and dumps get.
"""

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

from torchtitan_rl_ft.models.hf_config import configured_token_ids
from torchtitan_rl_ft.models.images.marks import MARK, marks_in, split
from torchtitan_rl_ft.models.images.tokens import ImageTokens
from torchtitan_rl_ft.models.tokenizer import STANDARD_TOKENS, load_tokenizer, named_tokens
from torchtitan_rl_ft.models.vision import Vision, vision_of
from torchtitan_rl_ft.task.chat.call_messages import shaped
from torchtitan_rl_ft.task.chat.call_tokens import RESULT_TOKENS
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.last_turn import LastTurn, assistant_header
from torchtitan_rl_ft.task.chat.stop_strings import StopStrings
from torchtitan_rl_ft.task.chat.tool_calls import new_call
from torchtitan_rl_ft.task.data.messages import Messages
from torchtitan_rl_ft.task.plugins.protocols import Response

# This recognizes end and padding tokens by their spelling. A fine-tuned model may keep those of its
# base model without naming them in any of its configuration files.
_END_OR_PADDING = re.compile(
    r"^</s>$|end.?of.?(text|turn|sentence)|im_end|(?<![a-z])(eo[mst]|pad)(?![a-z])", re.IGNORECASE
)
_MESSAGE = "0message0"


@dataclass(frozen=True)
class Codec:
    """A model's tokenizer, with the tokens and strings that end its responses.

    Create it with `of`.
    """

    tokenizer: Tokenizer
    end_ids: Sequence[int]
    """The ids of all tokens that end a response. The model is expected to write the first one."""

    hidden_ids: Collection[int]
    """The ids of the tokens that are left out of a response's text: end, padding, start and unknown
    tokens. Tags such as </answer> stay in the text."""

    stop: Sequence[str] = ()
    """The stop strings that end any reply. A reply's text keeps its stop string, because reward
    functions may look for it."""

    folder: Path | None = None
    max_image_pixels: int = sys.maxsize

    @classmethod
    def of(cls, folder: Path, stop_ids: Sequence[int] = (), stop: Sequence[str] = ()) -> Codec:
        """Build the codec of the model in `folder`.

        `stop_ids` are tokens that end a response in addition to the model's own end tokens, and
        `stop` are strings that do. Raises ModelConfigError if the model's files cannot be read.
        """
        tokenizer = load_tokenizer(folder)
        added = tokenizer.get_added_tokens_decoder()
        named = {name: tokenizer.token_to_id(text) for name, text in named_tokens(folder).items()}
        ends = sorted({*configured_ends(folder, tokenizer), *_result_starts(folder, tokenizer)})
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
        # Leave the tokens that stop a response out of its text, except closing tags: a response
        # that stops at </answer> keeps that tag.
        hidden.update(i for i in stops if i in added and not _closes_tag(tokenizer, i))
        end_ids = tuple(dict.fromkeys([*turn_end, *ends, *stop_ids]))
        return cls(tokenizer, end_ids, hidden, stop, folder)

    @functools.cached_property
    def vision(self) -> Vision | None:
        """How the model takes images, or None if it takes only text.

        This is read on first use, because a job with only text does not need the model's image
        processor. Raises ModelConfigError.
        """
        return vision_of(self.folder) if self.folder else None

    @functools.cached_property
    def last_turn(self) -> LastTurn:
        header = assistant_header(self.folder) if self.folder else ""
        return LastTurn(self.tokenizer, set(self.end_ids).intersection(self.hidden_ids), header)

    def encode(self, text: str) -> list[int]:
        return self.encode_all([text])[0]

    def encode_all(self, texts: list[str]) -> list[list[int]]:
        """Tokenize `texts` on all cores. Unlike `Tokenizer.encode`, this computes no offsets."""
        encodings = self.tokenizer.encode_batch_fast(texts, add_special_tokens=False)
        return [each.ids for each in encodings]

    def images(self, prompt: str) -> list[ImageTokens]:
        """Return the tokens of each image in `prompt`, where a mark `<image ...>` stands for it.

        For a model that takes only text, marks are ordinary text, and the list is empty.
        """
        marks = marks_in(prompt)
        return [self.vision.tokens(mark, self.max_image_pixels) for mark in marks if self.vision]

    def seen_sizes(self, prompt: str) -> list[tuple[int, int]]:
        """Return the size of each image in `prompt` after it is resized for the model."""
        marks = marks_in(prompt)
        return [self.vision.seen_size(mark, self.max_image_pixels) for mark in marks if self.vision]

    def encode_prompt(self, text: str) -> list[int]:
        """Tokenize a prompt, and replace each image's mark with the ids that stand for that image
        (see models/images/tokens.py)."""
        texts, images = self.prompt_parts(text)
        ids, *rest = map(self.encode, texts)
        for image, following in zip(images, rest, strict=True):
            ids += image.ids() + following
        return ids

    def prompt_parts(self, text: str) -> tuple[list[str], list[ImageTokens]]:
        """Return the texts of a prompt that are tokenized apart, and the images between them."""
        images = self.images(text)
        if not (images and self.vision):
            return [text], []
        framed = MARK.sub(rf"{self.vision.before}\g<0>{self.vision.after}", text)
        return [part for part in split(framed) if isinstance(part, str)], images

    def decodable(self, ids: list[int]) -> list[int]:
        """Replace a prompt's negative ids, which stand for images, with the model's image token.

        The result is what the model's own processor would give, and the tokenizer can decode it.
        """
        if min(ids, default=0) >= 0:
            return ids
        vision = self.vision
        if not vision:
            return ids
        token = vision.placeholder.removeprefix(vision.before).removesuffix(vision.after)
        image_id = self.encode(token)[0]
        return [image_id if i < 0 else i for i in ids]

    def response_text(self, ids: Sequence[int]) -> str:
        """Decode sampled tokens, without the end and padding tokens in `hidden_ids`."""
        shown = list(itertools.filterfalse(self.hidden_ids.__contains__, ids))
        return self.tokenizer.decode(shown, skip_special_tokens=False)

    def response(self, ids: Sequence[int], prompt_ids: Sequence[int], reason: str) -> Response:
        """Return one reply as rewards get it, with its text cut after the first stop string.

        The last token can extend beyond the stop string, and that remainder is removed.
        `prompt_ids` show whether the reply begins inside a thought, where stop strings do not
        count. `reason` is the sample's finish reason.
        """
        thinking = self.last_turn.thinking(prompt_ids)
        text = StopStrings(self.stop, thinking).cut(self.response_text(ids), keep=True)
        return Response(text, ids, reason, open_thought=thinking.opened)

    def unknown_tokens(self, text: str) -> int:
        """Return how many tokens of `text` become the unknown token, because the vocabulary lacks
        their characters."""
        unknown = getattr(self.tokenizer.model, "unk_token", None)
        if unknown is None:
            return 0
        count = sum(self.tokenizer.id_to_token(i) == unknown for i in self.encode(text))
        return max(0, count - text.count(unknown))

    def as_sampled(
        self, text: str, prompt_ids: Sequence[int] = (), stop: Sequence[str] = ()
    ) -> Response:
        """Return the response that a reward function would get if the model wrote `text` and
        stopped.

        Checks and previews use this to try rewards without an engine. The text is cut at end
        tokens, at the codec's stop strings, and at those in `stop`. Text that the vocabulary cannot
        spell is not passed through the tokenizer, so that any reward can be tried with the toy
        model.
        """
        ids = [*self.encode(text), *self.end_ids[:1]]
        length = next((n for n, i in enumerate(ids, 1) if i in self.end_ids), len(ids))
        ids = ids[:length]
        stops = StopStrings([*self.stop, *stop], self.last_turn.thinking(prompt_ids))
        ids = ids[: stops.length(self.tokenizer, ids)]
        if not self.unknown_tokens(text):
            text = self.response_text(ids)
        return Response(stops.cut(text, keep=True), ids, "stop", open_thought=stops.thinking.opened)


def configured_ends(folder: Path, tokenizer: Tokenizer) -> set[int]:
    """Return the end tokens that the model's files name. Raises ModelConfigError."""
    named = tokenizer.token_to_id(named_tokens(folder).get("eos_token", ""))
    return configured_token_ids(folder, "eos_token_id") | (set() if named is None else {named})


def reply_ends(folder: Path, tokenizer: Tokenizer, *, in_chat: bool) -> set[int]:
    """Return the tokens with which the model may end a reply. A model that names the end of its
    template's turn as an end token has been trained to write that one. Raises ModelConfigError."""
    ends = configured_ends(folder, tokenizer)
    turn_end = set(_turn_end(folder, tokenizer, sorted(ends)))
    return turn_end if in_chat and turn_end & ends else ends | turn_end


def _turn_end(folder: Path, tokenizer: Tokenizer, ends: Sequence[int]) -> list[int]:
    """Return the added token with which the chat template closes an assistant's turn, as a list of
    one id.

    The list is empty if there is no such token. `ends` are the model's configured end tokens.
    """
    chat = [{"role": role, "content": _MESSAGE} for role in ("user", "assistant", "user")]
    try:
        _, *gaps, _ = ChatTemplate.of(folder).render(chat).split(_MESSAGE)
        after_user, after_assistant = (_nonblank_ids(tokenizer, gap) for gap in gaps)
    except ValueError:
        # The template cannot render a dialogue. If it is broken, the prompt source reports that.
        return []
    match after_assistant:
        case [tag, end, *_] if _closes_tag(tokenizer, tag) and tag not in ends:
            # The template writes a closing tag first, as in </answer><|im_end|>. The token after
            # the tag ends the turn if it is a known end token, or if it also ends a user's turn.
            # Otherwise the tag itself does.
            closing = [end if end in (*ends, *after_user[:1]) else tag]
        case _:
            closing = after_assistant[:1]
    return [i for i in closing if i in tokenizer.get_added_tokens_decoder()]


def _result_starts(folder: Path, tokenizer: Tokenizer) -> list[int]:
    """Return the ids of the tokens with which the model asks for the results of its tool calls.

    GLM and Gemma 4 write such a token instead of ending their turn, so it must stop generation. A
    token counts only if the chat template really writes it.
    """
    chat: Messages = [{"role": role, "content": _MESSAGE} for role in ("user", "assistant", "tool")]
    chat[1]["tool_calls"] = [new_call("f", {})]
    starts = []
    for token, form in RESULT_TOKENS.items():
        # A template that takes no tool calls raises here. So does a broken template, which the
        # prompt source reports.
        with suppress(ValueError):
            token_id = tokenizer.token_to_id(token)
            if token_id is not None:
                messages = shaped(chat, form, "objects")
                text = ChatTemplate.of(folder).render(messages, {"add_generation_prompt": True})
                if token in text:
                    starts.append(token_id)
    return starts


def _nonblank_ids(tokenizer: Tokenizer, text: str) -> list[int]:
    """Tokenize `text`, and return the ids without those of white space and of unknown tokens."""
    ids = tokenizer.encode(text, add_special_tokens=False).ids
    pieces = (tokenizer.decode([i], skip_special_tokens=False).strip() for i in ids)
    return [i for i, piece in zip(ids, pieces, strict=True) if piece and piece in text]


def _closes_tag(tokenizer: Tokenizer, token_id: int) -> bool:
    """Return whether the token is a closing tag, like </answer>, whose opening tag is a token."""
    text = tokenizer.id_to_token(token_id) or ""
    return "/" in text and tokenizer.token_to_id(text.replace("/", "", 1)) is not None
