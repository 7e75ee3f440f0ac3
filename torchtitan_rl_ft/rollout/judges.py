"""Answers the questions of rewards and the requests of agents with the frozen engine groups."""

from __future__ import annotations

import asyncio
import functools
import json
import secrets
import sys
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.config.derived.frozen_models import (
    UNUSED_BY_INPUT,
    frozen_context,
    frozen_errors,
    frozen_preview,
)
from torchtitan_rl_ft.config.derived.groups import takes_versions
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.journal.samples import GenerateRequest
from torchtitan_rl_ft.rollout.frozen_chats import Chat, Completion, FrozenFormat, completion
from torchtitan_rl_ft.rollout.frozen_groups import FrozenGroups
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed, sample_seed
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.dialogue import Dialogue, Style
from torchtitan_rl_ft.task.chat.quoting import Quoter
from torchtitan_rl_ft.task.rewards.judge import JudgeError
from torchtitan_rl_ft.task.rewards.questions import NoJudge

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

DEFAULT_MAX_TOKENS = 1024

FIRST_WORDS_TOKENS = 16
"""A `max_tokens` up to this asks for the first words of a reply, such as a yes or a no."""


class _Message(msgspec.Struct):
    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: str


class _Question(msgspec.Struct):
    group: str
    messages: Annotated[list[dict[str, Any]], msgspec.Meta(min_length=1)]
    max_tokens: Annotated[int, msgspec.Meta(ge=1)] | None
    chat_template_kwargs: dict[str, Any]


class _Model:
    """The tokenizer, chat template and context of one judge."""

    def __init__(self, resolved: Resolved, group: EngineGroup) -> None:
        """Raises ConfigError."""
        self.name, folder = group.name, frozen_preview(resolved.run_folder, group)
        with frozen_errors(group):
            self.codec = Codec.of(folder)
            context = frozen_context(resolved.sections.rollout, group, folder)
            self.context = context - UNUSED_BY_INPUT if context else sys.maxsize
            self._chat = ChatTemplate.of(folder, self.codec.tokenizer)
        self._folder = folder
        self._quoter, self._style = Quoter(self.codec), functools.lru_cache(self._new_style)

    @functools.cached_property
    def format(self) -> FrozenFormat:
        return FrozenFormat(self.codec, self._folder)

    def encode(self, question: _Question) -> list[int]:
        """No text of a message becomes a control token. Raises ValueError, ConfigError."""
        style = self._style(json.dumps(question.chat_template_kwargs))
        ids = self._quoter.encode(style.prompt(question.messages, [], False, {}))
        if not ids:
            raise ValueError("it is empty")
        return ids

    def _new_style(self, key: str) -> Style:
        arguments = json.loads(key)
        unused = sorted(arguments.keys() - self._chat.variables(arguments))
        if unused:
            raise ConfigError(
                f"rl.reward: the chat template of Judge({self.name!r}) does not use {unused[0]!r}: "
                "remove it from chat_template_kwargs"
            )
        return Style(self._chat, self._quoter, (), json.dumps([arguments, []]), served=False)


@dataclass(frozen=True)
class _Prompt:
    model: _Model
    ids: list[int]
    max_tokens: int | None

    @property
    def spare_tokens(self) -> int:
        return self.model.context - len(self.ids) - (self.max_tokens or 1)


class Judges:
    """Without `frozen`, as in `preview` and `check`, a question is checked but gets no reply."""

    def __init__(
        self, resolved: Resolved, warn: Callable[[str], None], frozen: FrozenGroups | None = None
    ) -> None:
        self._resolved, self._rollout = resolved, resolved.sections.rollout
        self._warn, self._frozen = warn, frozen
        self._model = functools.cache(self._load)
        # Rewards that wait for a reply may occupy all of asyncio's own threads.
        self._encoder = ThreadPoolExecutor(1, "judge")
        self._once = Once()
        self.unanswered: dict[str, str] = {}
        """Without `frozen`, the first prompt for each judge."""

    async def answer(self, question: bytes) -> str:
        """Raises JudgeError, ConfigError, NoJudge."""
        try:
            prompt = await asyncio.wrap_future(self._encoder.submit(self._prompt, question))
            if self._frozen is None:
                self._note(prompt)
                raise NoJudge("a judge answers only in a running job")
            return await self._generate(self._frozen, prompt)
        except JudgeError as e:  # the reward may catch it
            if self._once.first(str(e).partition(":")[0]):
                self._warn(str(e))
            raise

    async def complete(self, chat: Chat, seed: int) -> Completion:
        """Answer the request of an agent whose episode has this `seed`. Without `frozen`, a
        stand-in for the reply lets the episode go on. Raises ValueError, GenerationFailed."""

        def render() -> tuple[_Model, Dialogue]:
            model = self._model(chat.group)
            return model, model.format.open(chat)

        model, dialogue = await asyncio.wrap_future(self._encoder.submit(render))
        ids, sampling = dialogue.prompt_ids, chat.sampling
        if sampling is None:
            return Completion(len(ids))
        if len(ids) >= model.context:
            return Completion(len(ids), exceeded=model.context)
        if self._frozen is None:
            self._show(model, ids)
            text = f"(the reply of {model.name})"
            return Completion(len(ids), message={"role": "assistant", "content": text})
        limit = min(chat.max_tokens or self._rollout.max_response_tokens, model.context - len(ids))
        own = {"temperature": sampling.temperature, "top_p": sampling.top_p}
        request = self._request(
            model, ids, limit, own | {"top_k": sampling.top_k or -1, "stop": chat.stop}
        )
        number = zlib.crc32(chat.key.encode())
        source = (seed, number) if sampling.seed is None else (sampling.seed, 0)
        seeds = [sample_seed(*source, 0, 0)]
        request = msgspec.structs.replace(request, seeds=seeds, stop_in_thinking=False)
        (reply,) = await self._frozen.generate(request)
        return completion(chat, dialogue, reply)

    def _request(
        self, model: _Model, ids: list[int], limit: int, sampling: dict[str, Any]
    ) -> GenerateRequest:
        return GenerateRequest(
            f"{model.name}-{secrets.token_hex(8)}",
            ids,
            n=1,
            sampling=sampling
            | {"max_new_tokens": limit, "stop_token_ids": list(model.codec.end_ids)},
            timeout_s=self._rollout.request_timeout_s,
            group=model.name,
        )

    def _prompt(self, text: bytes) -> _Prompt:
        try:
            question = msgspec.json.decode(text, type=_Question)
            msgspec.convert(question.messages, list[_Message])
            model = self._model(question.group)
            prompt = _Prompt(model, model.encode(question), question.max_tokens)
        except (msgspec.ValidationError, ValueError, KeyError, TypeError) as e:
            raise JudgeError(f"a question for a judge is invalid: {e}") from e
        if prompt.spare_tokens < 0:
            raise JudgeError(
                f"a question is too long for Judge({model.name!r}): it has {len(prompt.ids)} "
                f"tokens and its reply needs {prompt.max_tokens or 1}, but only {model.context} "
                "fit. Shorten the text, lower max_tokens, or use a judge with a longer context"
            )
        return prompt

    def _load(self, name: str) -> _Model:
        groups = {g.name: g for g in self._rollout.groups if not takes_versions(g)}
        if name not in groups:
            raise ConfigError(
                f"a reward asks Judge({name!r}), but no frozen engine group has that name (the "
                f"job has: {', '.join(groups) or 'none'}). Add a [[rollout.groups]] table with "
                f'name = "{name}", role = "frozen" and a model'
            )
        return _Model(self._resolved, groups[name])

    async def _generate(self, frozen: FrozenGroups, prompt: _Prompt) -> str:
        model = prompt.model
        limit = prompt.max_tokens or min(DEFAULT_MAX_TOKENS, 1 + prompt.spare_tokens)
        # Seeds would not do: a greedy request changes what SGLang draws for its whole batch.
        request = self._request(model, prompt.ids, limit, {"temperature": 0.0})
        try:
            (reply,) = await frozen.generate(request)
        except GenerationFailed as e:
            raise JudgeError(f"Judge({model.name!r}) cannot answer a question: {e}") from e
        text = model.codec.response_text(reply.output_ids)
        if reply.finish_reason != "length":
            return text
        cut = f"a reply of Judge({model.name!r}) was cut: it reached its limit of {limit} tokens"
        if model.codec.last_turn.thinking(prompt.ids).after(text).opened:
            raise JudgeError(
                f"{cut} while thinking. Raise max_tokens, or turn off the judge's thinking with "
                "chat_template_kwargs"
            )
        if prompt.max_tokens is None or prompt.max_tokens > FIRST_WORDS_TOKENS:
            raise JudgeError(
                f"{cut}. Raise max_tokens, or set it to at most {FIRST_WORDS_TOKENS} if you read "
                "only the first words"
            )
        return text

    def _show(self, model: _Model, ids: list[int]) -> None:
        text = model.codec.tokenizer.decode(ids, skip_special_tokens=False)
        self.unanswered.setdefault(model.name, text)

    def _note(self, prompt: _Prompt) -> None:
        model, key = prompt.model, "rollout.max_response_tokens"
        self._show(model, prompt.ids)
        is_tight = prompt.spare_tokens < self._rollout.max_response_tokens
        if is_tight and self._once.first((model.name, "room")):
            self._warn(
                f"Judge({model.name!r}) has room for only {prompt.spare_tokens} more tokens, so a "
                f"long response may not fit ({self._resolved.where(key)}): shorten its text in the "
                "reward, or catch JudgeError",
            )
