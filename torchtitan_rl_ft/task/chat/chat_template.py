"""Chat templates of Hugging Face model directories.

Importing transformers' renderer takes about two seconds, which every rollout restart would pay.
This module offers templates the same Jinja environment; tests compare the two.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Mapping, Sequence
from itertools import product, takewhile
from pathlib import Path
from typing import Any, override

from jinja2 import Template, meta, nodes
from jinja2.exceptions import TemplateError
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.runtime import LoopContext
from jinja2.sandbox import ImmutableSandboxedEnvironment
from jinja2.utils import Namespace
from tokenizers import Tokenizer

from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.models.hf_config import optional_json
from torchtitan_rl_ft.models.images.marks import marks_in, split
from torchtitan_rl_ft.models.tokenizer import named_tokens
from torchtitan_rl_ft.models.vision import SEEING
from torchtitan_rl_ft.task.chat import run_date

_CUT = "<<response continues here>>"
_TYPED = "<<typed placeholder>>"
_PLAIN_JSON = json.JSONEncoder(ensure_ascii=False)
_DICT_ATTRIBUTES = frozenset(dir(dict))
_HARMLESS = {
    *product([LoopContext], ["index", "index0", "first", "last"]),
    *product([str], ["startswith", "endswith", "split", "strip", "lstrip", "rstrip"]),
    (dict, "get"),
}


class ChatTemplate:
    """Renders prompts as `apply_chat_template` does; plain text if the model has no template."""

    def __init__(
        self,
        template: str | dict[str, str] | None,
        special: dict[str, Any] | None = None,
        prefix: str = "",
    ) -> None:
        """`template` may be several by name. `prefix` starts a plain-text prompt. Raises
        ValueError for invalid Jinja."""
        self._needs_parts = False  # some of SmolVLM's templates drop content that is a string
        self.placeholder = ""
        """What the template writes for an image. If it is set, marks are passed as image parts."""
        self._special, self._prefix = special or {}, prefix
        self._named = {"default": template} if isinstance(template, str) else template or {}
        self.definition = (self._named, special)
        """Equal for two models whose templates render alike."""
        if self._named:
            _compile(self._named["default"])

    @classmethod
    def of(cls, model_path: Path, tokenizer: Tokenizer | None = None) -> ChatTemplate:
        """From the `.jinja` files, else from `tokenizer_config.json`. Given `tokenizer`, plain
        text starts with the BOS token that it adds, if any. Raises ValueError."""
        template = optional_json(model_path / "tokenizer_config.json").get("chat_template")
        family = optional_json(model_path / "config.json").get("model_type")
        # Only the processor's template may know images. Qwen3.5 has one template for both.
        if str(family) in SEEING and not str(family).startswith("qwen3_5"):
            template = optional_json(model_path / "chat_template.json").get(
                "chat_template", template
            )
        files = {f.stem: f for f in glob(model_path, "additional_chat_templates/*.jinja")}
        file = model_path / "chat_template.jinja"
        if file.is_file():
            files.setdefault("default", file)
        if isinstance(template, list):
            template = {t["name"]: t["template"] for t in template}
        if "default" in files or (files and not template):
            template = {name: file.read_text(encoding="utf-8") for name, file in files.items()}
        if isinstance(template, dict) and "default" not in template:
            raise ValueError(
                f"{model_path} has the chat templates {', '.join(template)} but no default; "
                "save the one to use as chat_template.jinja"
            )
        if tokenizer and template is None:
            return cls.plain(tokenizer)
        chat = cls(template, named_tokens(model_path))
        if family == "idefics3":
            text = chat.try_render([{"role": "user", "content": "\0"}], {})
            chat._needs_parts = "\0" not in (text or "")
        return chat

    @classmethod
    def plain(cls, tokenizer: Tokenizer) -> ChatTemplate:
        """No template: the messages' text, after BOS if the tokenizer adds one."""
        return cls(None, prefix=_added_prefix(tokenizer))

    def user_turn(self, text: str, arguments: Mapping[str, Any] | None = None) -> str:
        """One question, ready for the model's answer."""
        return self.render([{"role": "user", "content": text}], arguments)

    def render(
        self, messages: Sequence[dict[str, Any]], arguments: Mapping[str, Any] | None = None
    ) -> str:
        """The text for the model to continue. A final assistant message is left open, as with
        `continue_final_message`. Raises ValueError if the template refuses the messages."""
        arguments = arguments or {}
        source = self._source(arguments)
        if source is None:
            text = "\n\n".join(m["content"] for m in messages)
            return self._prefix + text.removeprefix(self._prefix)
        *earlier, last = messages
        continues = last["role"] == "assistant" and not arguments.get("add_generation_prompt")
        is_open = arguments.get("continue_final_message", continues)
        if is_open:
            last = {**last, "content": f"{last['content']}{_CUT} "}
        defaults = {"tools": None, "documents": None, "add_generation_prompt": not is_open}
        messages = [*earlier, last]
        marks = [x for m in messages for x in marks_in(m["content"])] if self.placeholder else []
        if marks or self._needs_parts:
            messages = [m | {"content": self._parts(m["content"])} for m in messages]
        variables = {**defaults, **self._special, **arguments, "messages": messages}
        try:
            text = _compile(source)[0].render(variables)
        except Exception as e:  # a template is a program and may raise anything
            raise ValueError(f"the model's chat template refuses the prompt: {e}") from e
        if marks and (places := text.count(self.placeholder)) != len(marks):
            raise ValueError(
                f"the chat template writes {self.placeholder} for {places} of {len(marks)} images"
            )
        for mark in marks:
            text = text.replace(self.placeholder, str(mark), 1)
        if self.placeholder:
            text = text.replace(_TYPED, self.placeholder)
        return _leave_open(text) if is_open else text

    def try_render(
        self, messages: Sequence[dict[str, Any]], arguments: Mapping[str, Any]
    ) -> str | None:
        """None if the template refuses the messages."""
        try:
            return self.render(messages, arguments)
        except ValueError:
            return None

    def variables(self, arguments: Mapping[str, Any]) -> set[str]:
        """The arguments that have an effect, in the template that `arguments` select."""
        source = self._source(arguments)
        if source is None:
            return set()
        selector = (
            {"chat_template"} if str(arguments.get("chat_template")) in self._named else set()
        )
        return (_compile(source)[1] - {"messages"}) | {"continue_final_message"} | selector

    def _parts(self, content: str) -> str | list[dict[str, str]]:
        pieces = split(content.replace(self.placeholder, _TYPED)) if self.placeholder else [content]
        parts = [
            {"type": "text", "text": piece} if isinstance(piece, str) else {"type": "image"}
            for piece in pieces or [""]
        ]
        return parts if self._needs_parts or {"type": "image"} in parts else parts[0]["text"]

    def _source(self, arguments: Mapping[str, Any]) -> str | None:
        """`chat_template` may name one of the model's templates. It is never compiled itself,
        because it may come from a row."""
        usual = "default" if arguments.get("tools") is None else "tool_use"
        names = (str(arguments.get("chat_template")), usual, "default")
        return next((self._named[name] for name in names if name in self._named), None)


def check_template(name: str, source: str) -> None:
    """Raise ConfigError unless a user's text is a chat template."""
    try:
        _, variables = _compile(source)
    except ValueError as e:
        raise ConfigError(f"{name}, line {getattr(e.__cause__, 'lineno', 1)}: {e}") from None
    if "messages" not in variables:
        raise ConfigError(
            f"{name}: a chat template must read `messages`; to fill in columns, use "
            "data.prompt_template"
        )


@functools.lru_cache
def _compile(source: str) -> tuple[Template, set[str]]:
    """The template and the variables that it reads. Raises ValueError."""
    env = _environment()
    try:
        return env.from_string(source), meta.find_undeclared_variables(env.parse(source))
    except TemplateError as e:
        raise ValueError(f"the chat template is not valid: {e}") from e


def _leave_open(text: str) -> str:
    before, found, after = text.rpartition(_CUT)
    if not found:
        raise ValueError("the model's chat template drops the final assistant message")
    return before if after.startswith(" ") else before.rstrip()  # the template trims messages


def _added_prefix(tokenizer: Tokenizer) -> str:
    if not tokenizer.num_special_tokens_to_add(False):
        return ""
    probe = tokenizer.encode("1")
    added = sum(takewhile(bool, probe.special_tokens_mask))
    return "".join(probe.tokens[:added])


class _GenerationTag(Extension):
    """`{% generation %}` marks assistant tokens for fine-tuning; it does not change the text."""

    tags = {"generation"}

    @override
    def parse(self, parser: Parser) -> nodes.Node:
        parser.stream.skip()
        return nodes.Scope(parser.parse_statements(("name:endgeneration",), drop_needle=True))


class _Sandbox(ImmutableSandboxedEnvironment):
    """Jinja's sandbox, with shortcuts for the lookups that take most of a template's time."""

    @override
    def getattr(self, obj: Any, attribute: str) -> Any:
        kind = type(obj)
        if kind is dict and attribute not in _DICT_ATTRIBUTES:
            return obj[attribute] if attribute in obj else self.undefined(obj=obj, name=attribute)
        if kind is Namespace and not attribute.startswith("_") and hasattr(obj, attribute):
            return getattr(obj, attribute)  # only the template itself has set it
        if (kind, attribute) in _HARMLESS:
            return getattr(obj, attribute)
        return super().getattr(obj, attribute)


def _environment() -> ImmutableSandboxedEnvironment:
    env: Any = _Sandbox(
        trim_blocks=True, lstrip_blocks=True, extensions=[loopcontrols, _GenerationTag]
    )
    env.filters["tojson"] = _to_json
    env.globals["raise_exception"] = _refuse
    env.globals["strftime_now"] = run_date.strftime
    return env


def _to_json(
    value: Any,
    ensure_ascii: bool = False,
    indent: Any = None,
    separators: Any = None,
    sort_keys: bool = False,
) -> str:
    """Unlike Jinja's own filter, this neither sorts keys nor escapes HTML."""
    if not (ensure_ascii or sort_keys) and indent is None and separators is None:
        return _PLAIN_JSON.encode(value)
    return json.dumps(
        value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys
    )


def _refuse(message: str) -> None:
    raise TemplateError(message)
