"""Renders a data row as the text that the model gets, by applying the chat template.

training_set.py calls this for every prompt, and to warn about parts of a row that the template
leaves out. chat/dialogue.py uses the reverse direction: it needs the messages behind a prompt's
text, so that an environment can add to them.
"""

from __future__ import annotations

import copy
import json
import logging
import re
from collections.abc import Iterator
from itertools import product
from typing import Any

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.data import DataSection, columns_of
from torchtitan_rl_ft.models.images.marks import MARK, Mark, digest_of
from torchtitan_rl_ft.models.vision import SEEING_NAMES, vision_of
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.rendered_chats import RenderedChats
from torchtitan_rl_ft.task.data.columns import Columns
from torchtitan_rl_ft.task.data.dataset import Dataset, Example
from torchtitan_rl_ft.task.data.messages import Messages
from torchtitan_rl_ft.task.data.prompt_template import possible_columns
from torchtitan_rl_ft.task.data.template_arguments import ARGUMENT_COLUMNS, KWARGS, row_arguments
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt
from torchtitan_rl_ft.task.plugins.typed_json import plain

logger = logging.getLogger(__name__)

SYSTEM_ROLES = ("system", "developer")
_OTHER_MODELS_TURN = re.compile(r"<[|｜][^\s<>]+[|｜]>|(<s>|<bos>)?\s*(\[INST\]|<start_of_turn>)")
"""Matches the markup with which common chat templates begin a turn, such as <|user|> or [INST]."""

_CONFIRM = "; list the column in data.ignore_columns to confirm"

LOOKS_RENDERED = (
    "the prompt has a chat's special tokens; if the chat template is already applied, set "
    "data.apply_chat_template = false, or set it to true to apply the template all the same"
)

OF_ROW_UNAPPLIED = "store the prompt as messages, or list the column in data.ignore_columns"
OF_KEY_UNAPPLIED = f"store the prompt as messages, or remove that from data.{KWARGS}"
"""These end the warnings about a template argument that an already rendered prompt lacks."""


class ModelCannotSee(ValueError):
    """The data has images, and the model takes only text."""


class Renderer:
    """Applies the system prompt and the chat template that the `[data]` section asks for.

    The constructor raises ValueError if the template is invalid, or if a key of `[data]` contains
    the mark that stands for an image.
    """

    def __init__(self, config: DataSection, context: PluginContext) -> None:
        self._config = config
        self._model = context.model_path
        found = MARK.search(repr(config))
        if found:
            raise ValueError(f"[data] has the text {found[0]}, but only rows can have images")
        self._refusals = Once()
        self._dropped: dict[tuple[object, ...], list[str]] = {}
        self.chat = (
            ChatTemplate.of(context.model_path, context.tokenizer)
            if config.apply_chat_template
            else ChatTemplate.plain(context.tokenizer)
        )
        self._rendered = RenderedChats(self.chat, config.chat_template_kwargs, context.tokenizer)
        added = context.tokenizer.get_added_tokens_decoder().values()
        self._special = tuple(token.content for token in added if token.special)

    def of_set(self, name: str) -> Renderer:
        """Return a renderer for one set of the mixture, which shares this one's chat template."""
        own = copy.copy(self)
        for table in self._config.sets:
            if table.name == name:
                own._config = self._config.of_set(table)
        return own

    def show_images(self, data: Dataset) -> None:
        """Make the chat template write the model's image placeholder for each image in `data`.

        Raises ValueError if the model takes only text, or if its template would leave the images
        out.
        """
        vision = vision_of(self._model)
        if vision is None:
            found = dict.fromkeys(
                c for e in data.layouts for c in (*(e.images or ()), *e.reward_images)
            )
            columns = [*self._config.ignore_columns, *found]
            ignore = f"set data.ignore_columns = {json.dumps(columns, ensure_ascii=False)}"
            raise ModelCannotSee(
                f"{data.name} has images, which this model cannot see; use a vision model "
                f"({SEEING_NAMES}), or to train without them, "
                + (ignore if found else "remove the image parts of the messages")
            )
        self.chat.placeholder = vision.placeholder
        probe = f"{Mark(digest_of(b''), 1, 1)}?"
        arguments = self._config.chat_template_kwargs
        try:
            self.chat.render(self._with_system(probe, ""), arguments)
        except ValueError as e:
            raise ValueError(
                f"{data.name} has images, but {e}; set data.chat_template to a template that "
                f"writes {vision.placeholder} for each part of the type 'image'"
            ) from e

    def messages(self, example: Example) -> Messages:
        """Return the row's prompt as chat messages, with the system prompt if one applies."""
        return self._with_system(example.prompt, example.system_prompt)

    def inputs(self, prompt: Prompt) -> tuple[Messages, dict[str, Any]]:
        """Recover the messages and the template arguments from which `prompt.text` was rendered.

        An episode needs them to render the prompt again, with what its environment adds. If the
        text is a formatted chat that cannot be split, it is returned as one user message; see
        `is_opaque`.
        """
        return self.of_set(prompt.data_set)._inputs(prompt)

    def _inputs(self, prompt: Prompt) -> tuple[Messages, dict[str, Any]]:
        config = self._config
        row = plain(prompt.columns)
        if self._rendered.text_of(prompt.raw):
            whole = [{"role": "user", "content": prompt.text}], config.chat_template_kwargs
            return self._unrender(prompt.text) or whole
        # A plug-in data source may have put more into `prompt.text` than the string `prompt.raw`
        # has, such as a system message. For such a prompt, first try to parse the text itself.
        raw_is_complete = prompt.raw and (config.path or isinstance(prompt.raw, list))
        if prompt.text and not raw_is_complete:
            found = self._unrender(prompt.text)
            if found:
                messages, arguments = found
                return self._with_system(messages, ""), arguments
        columns = Columns("", [row])
        taken = [
            *columns_of(config.prompt_key),
            *possible_columns(config.prompt_template),
            *config.ignore_columns,
        ]
        system_column = columns.first(("system", "system_prompt"), *taken)
        system = row[system_column] if system_column else ""
        raw = prompt.raw or prompt.text or []
        messages = self._with_system(raw, system if isinstance(system, str) else "")
        names = {}
        for name in ARGUMENT_COLUMNS:
            column = columns.first([name], *columns_of(config.answer_key), *taken)
            if column:
                names[name] = column
        common = config.chat_template_kwargs
        if not names or not messages:
            return messages, common
        # Find the arguments that reproduce the prompt's text. The row alone does not show whether
        # Arrow added its nulls for keys that only other rows have, or whether the template refused
        # the row's arguments.
        options = [common | row_arguments(row, names, columnar)[0] for columnar in (False, True)]
        for arguments in [*options, common]:
            if self.chat.try_render(messages, arguments) == prompt.text:
                return messages, arguments
        return messages, options[0]

    def is_opaque(self, prompt: Prompt, messages: Messages) -> bool:
        """Return whether `prompt` is an already formatted chat that `inputs` could not split into
        messages.

        `messages` is what `inputs` returned. An environment cannot add to such a prompt.
        """
        if self._rendered.text_of(prompt.raw):
            return messages[-1]["content"] == prompt.text
        if prompt.raw or not messages or not self.chat.variables({}):
            return False
        return messages[-1]["content"] == prompt.text and self._is_rendered(messages, prompt.text)

    def text(self, example: Example) -> str:
        """Return the text that the model gets for a row.

        A prompt that is already a rendered chat is not rendered again. Raises ConfigError if the
        template refuses the row, or if the text would lack one of its messages.
        """
        text = self._rendered.text_of(example.prompt)
        if text:
            system = self._lost_system(example, text)
            if system and self._config.policy.checks_task:
                raise ConfigError(
                    f"{example.origin}: the prompt is already a rendered chat, so {system} does "
                    "not apply; remove that, or store the prompt as messages"
                )
            for problem in filter(self._refusals.first, self._not_applied(example, text)):
                logger.warning("%s: %s", example.origin, problem)
            return text
        if self.chat.placeholder and self._rendered.text_of(MARK.sub("", str(example.prompt))):
            raise ConfigError(
                f"{example.origin}: the prompt is already a rendered chat, but has no place for "
                f"its images; write {self.chat.placeholder} for each"
            )
        messages = self.messages(example)
        try:
            text = self.chat.render(messages, self._arguments(example))
        except ValueError as e:
            text = self.chat.try_render(messages, self._config.chat_template_kwargs)
            if text is None:
                raise ConfigError(f"{example.origin}: {e}") from e
            if self._config.policy.checks_task:
                names = ", ".join(map(repr, example.arguments))
                raise ConfigError(f"{example.origin}: with the row's {names}, {e}") from e
            if self._refusals.first(str(e)):
                logger.warning("%s: %s", example.origin, _without_arguments(example, e))
            return text
        if self._config.policy.checks_task and (
            roles := self._dropped_roles(example, messages, text)
        ):
            raise ConfigError(
                f"{example.origin}: the model's chat template does not use {roles[0]} messages"
            )
        return text

    def _dropped_roles(self, example: Example, messages: Messages, text: str) -> list[str]:
        """Return the roles whose messages the template has left out of `text`."""
        shape = (*((m["role"], not m["content"]) for m in messages), *example.arguments)
        if shape not in self._dropped:
            roles = {m["role"] for m in messages if m["content"]} - {"user", "assistant"}

            def without(role: str) -> str | None:
                changed = [m | {"content": "\0"} if m["role"] == role else m for m in messages]
                return self.chat.try_render(changed, self._arguments(example))

            self._dropped[shape] = [role for role in sorted(roles) if without(role) == text]
        return self._dropped[shape]

    def _lost_system(self, example: Example, text: str) -> str:
        """Return the source of a system message that the rendered chat `text` lacks, or ""."""
        if (example.system_prompt or self._config.system_prompt).strip() in text:
            return ""
        return "its system column" if example.system_prompt else "data.system_prompt"

    def warnings(self, data: Dataset) -> list[str]:
        """Return warnings about what the chat template ignores or refuses in a sample of `data`.

        Each problem is listed once, with the first row that has it.
        """
        origins: dict[str, str] = {}
        for example in data.sample:
            for problem in self._problems(example):
                origins.setdefault(problem, example.origin)
        return [f"{origin}: {problem}" for problem, origin in origins.items()]

    def unused_columns(self, data: Dataset) -> list[str]:
        """Return those of the warnings that say that an argument in a column has no effect."""
        return [warning for warning in self.warnings(data) if warning.endswith(_CONFIRM)]

    def _not_applied(self, example: Example, text: str) -> Iterator[str]:
        """Yield a warning for each setting, such as a system prompt, that cannot apply to this row
        because its prompt is already the rendered chat `text`."""
        arguments = self._arguments(example)
        remedies = {
            repr(name): OF_ROW_UNAPPLIED if name in example.arguments else OF_KEY_UNAPPLIED
            for name in arguments
            if not self._has_effect_of(name, arguments, text)
        }
        system = self._lost_system(example, text)
        if system:
            remedies[system] = "to apply it, store the prompt as messages"
        for what, remedy in remedies.items():
            yield f"the prompt is already a rendered chat, so {what} does not apply; {remedy}"

    def _has_effect_of(self, name: str, arguments: dict[str, Any], text: str) -> bool:
        """Return whether the rendered chat `text` has what the template writes around a question
        because of the argument `name`."""
        question = [{"role": "user", "content": "\0"}]
        others = {key: value for key, value in arguments.items() if key != name}
        frame, plain_frame = (self.chat.try_render(question, a) or "" for a in (arguments, others))
        before, found, after = frame.partition("\0")
        has_start = plain_frame.startswith(before + found) or before in text
        is_read = bool(found) and name in self.chat.variables(arguments)
        return is_read and has_start and text.endswith(after)

    def _problems(self, example: Example) -> Iterator[str]:
        """Yield a warning for each part of one row that the chat template ignores or refuses."""
        text = self._rendered.text_of(example.prompt)
        if text:
            for problem in self._not_applied(example, text):
                # Mark the problem as reported, so that the method `text` does not log it a second
                # time.
                self._refusals.first(problem)
                yield problem
            return
        messages = self.messages(example)
        arguments = self._arguments(example)
        try:
            text = self.chat.render(messages, arguments)
        except ValueError:  # the method `text` reports it
            return
        variables = self.chat.variables(arguments)
        unused = "the model's chat template does not use" if variables else "no chat template gets"
        for name, value in example.arguments.items():
            if name in ARGUMENT_COLUMNS:
                what = f"'{name}'"
                used = text != self.chat.try_render(messages, arguments | {name: None})
            else:
                what = f"'{name}' of '{KWARGS}'"
                used = name in variables
            if not used:
                yield f"{unused} {what}{_CONFIRM}"
            elif self._config.chat_template_kwargs.get(name, value) != value:
                yield f"the row's {what} overrides the value in data.{KWARGS}"
        for role in self._dropped_roles(example, messages, text):
            yield f"{unused} {role} messages; move their text into a user message"
        if variables and self._is_rendered(messages, text):
            yield LOOKS_RENDERED

    def _is_rendered(self, messages: Messages, text: str) -> bool:
        """Return whether the `messages` seem to contain a chat that is already formatted.

        That is so if a message other than an assistant's starts with a special token or another
        model's turn markup, or if the last such message already has the special tokens that the
        template puts after it in `text`.
        """
        asked = [m["content"].strip() for m in messages if m["role"] != "assistant"]
        end = text.rpartition(asked[-1] or text)[2].strip()
        if end in asked[-1] and any(token in end for token in self._special):
            return True
        return any(c.startswith(self._special) or _OTHER_MODELS_TURN.match(c) for c in asked)

    def _arguments(self, example: Example) -> dict[str, Any]:
        return self._config.chat_template_kwargs | example.arguments

    def _with_system(self, raw: str | Messages, system: str) -> Messages:
        """Return `raw` as messages.

        Unless `raw` has a system message already, put one in front. Its text is `system`, or
        `data.system_prompt` if `system` is empty.
        """
        messages = [{"role": "user", "content": raw}] if isinstance(raw, str) else raw
        system = system or self._config.system_prompt
        if system and not any(m["role"] in SYSTEM_ROLES for m in messages):
            return [{"role": "system", "content": system}, *messages]
        return messages

    def _unrender(self, text: str) -> tuple[Messages, dict[str, Any]] | None:
        """Invert the chat template for a single question, with or without a system message.

        Return the messages and the template arguments that render as `text`, or None if no such
        messages do.
        """
        for extra, roles in product(
            ({}, {"enable_thinking": False}), (["user"], ["system", "user"])
        ):
            arguments = self._config.chat_template_kwargs | extra
            placeholders = [{"role": role, "content": "\0"} for role in roles]
            frame = self.chat.try_render(placeholders, arguments) or ""
            if frame.count("\0") != len(roles):
                continue
            pattern = "(.*?)".join(map(re.escape, frame.split("\0")))
            found = re.fullmatch(pattern, text, re.S)
            if found:
                pairs = zip(roles, found.groups(), strict=True)
                return [{"role": r, "content": c} for r, c in pairs], arguments
        return None


def _without_arguments(example: Example, refusal: ValueError) -> str:
    """Return the warning for a row whose own template arguments the template has refused."""
    names = ", ".join(map(repr, example.arguments))
    return f"{refusal}; such rows are rendered without {names}, so correct these values"
