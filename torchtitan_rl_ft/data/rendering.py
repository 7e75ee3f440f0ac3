"""Turns a row into the text for the model, and names what the chat template leaves out."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from typing import Any

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.data import DataSection
from torchtitan_rl_ft.data.chat_template import ChatTemplate
from torchtitan_rl_ft.data.dataset import Dataset, Example
from torchtitan_rl_ft.data.messages import Messages
from torchtitan_rl_ft.data.template_arguments import ARGUMENT_COLUMNS, KWARGS
from torchtitan_rl_ft.plugins.protocols import PluginContext

logger = logging.getLogger(__name__)

_SYSTEM_ROLES = ("system", "developer")
_OTHER_MODELS_TURN = re.compile(r"<[|｜][^\s<>]+[|｜]>|(<s>|<bos>)?\s*(\[INST\]|<start_of_turn>)")


class Renderer:
    def __init__(self, config: DataSection, context: PluginContext) -> None:
        """Raises ValueError."""
        self._config = config
        self._refusals: set[str] = set()
        self._chat = (
            ChatTemplate.of(context.model_path, context.tokenizer)
            if config.apply_chat_template
            else ChatTemplate.plain(context.tokenizer)
        )
        added = context.tokenizer.get_added_tokens_decoder().values()
        self._special = tuple(token.content for token in added if token.special)

    def messages(self, example: Example) -> Messages:
        raw = example.prompt
        messages = [{"role": "user", "content": raw}] if isinstance(raw, str) else raw
        system = example.system_prompt or self._config.system_prompt
        if system and not any(m["role"] in _SYSTEM_ROLES for m in messages):
            return [{"role": "system", "content": system}, *messages]
        return messages

    def text(self, example: Example) -> str:
        """Raises ConfigError if the chat template refuses the row even without its arguments."""
        messages = self.messages(example)
        try:
            return self._chat.render(messages, self._arguments(example))
        except ValueError as e:
            if (text := self._try(messages, self._config.chat_template_kwargs)) is None:
                raise ConfigError(f"{example.origin}: {e}") from e
            if str(e) not in self._refusals:
                self._refusals.add(str(e))
                logger.warning("%s: %s", example.origin, _without_arguments(example, e))
            return text

    def warnings(self, data: Dataset) -> list[str]:
        """Each problem of the sampled rows once, with the first row that has it."""
        origins: dict[str, str] = {}
        for example in data.sample:
            for problem in self._problems(example):
                origins.setdefault(problem, example.origin)
        warnings = [f"{origin}: {problem}" for problem, origin in origins.items()]
        used = set().union(*(self._chat.variables(self._arguments(e)) for e in data.sample))
        return warnings + [
            f"data.{KWARGS}: the model's chat template does not use '{name}'"
            for name in sorted(self._config.chat_template_kwargs.keys() - used)
        ]

    def _problems(self, example: Example) -> Iterator[str]:
        messages, arguments = self.messages(example), self._arguments(example)
        try:
            text = self._chat.render(messages, arguments)
        except ValueError as e:
            if self._try(messages, self._config.chat_template_kwargs) is not None:
                self._refusals.add(str(e))
                yield _without_arguments(example, e)
            return
        variables = self._chat.variables(arguments)
        unused = "the model's chat template does not use" if variables else "no chat template gets"
        for name, value in example.arguments.items():
            if name in ARGUMENT_COLUMNS:
                what, used = f"'{name}'", text != self._try(messages, arguments | {name: None})
            else:
                what, used = f"'{name}' of '{KWARGS}'", name in variables
            if not used:
                yield f"{unused} {what}; list the column in data.ignore_columns to confirm"
            elif self._config.chat_template_kwargs.get(name, value) != value:
                yield f"the row's {what} overrides the value in data.{KWARGS}"
        for role in sorted({m["role"] for m in messages} - {"user", "assistant"}):
            changed = [m | {"content": "\0"} if m["role"] == role else m for m in messages]
            if text == self._try(changed, arguments):
                yield f"{unused} {role} messages; move their text into a user message"
        if variables and self._is_rendered(messages, text):
            yield (
                "the prompt has a chat's special tokens; if the chat template is already applied, "
                "set data.apply_chat_template = false"
            )

    def _is_rendered(self, messages: Messages, text: str) -> bool:
        """Whether a message starts with a special token, or has the end that `text` gives it."""
        asked = [m["content"].strip() for m in messages if m["role"] != "assistant"]
        end = text.rpartition(asked[-1] or text)[2].strip()
        if end in asked[-1] and any(token in end for token in self._special):
            return True
        return any(c.startswith(self._special) or _OTHER_MODELS_TURN.match(c) for c in asked)

    def _arguments(self, example: Example) -> dict[str, Any]:
        return self._config.chat_template_kwargs | example.arguments

    def _try(self, messages: Messages, arguments: dict[str, Any]) -> str | None:
        try:
            return self._chat.render(messages, arguments)
        except ValueError:
            return None


def _without_arguments(example: Example, refusal: ValueError) -> str:
    names = ", ".join(map(repr, example.arguments))
    return f"{refusal}; such rows are rendered without {names}, so correct these values"
