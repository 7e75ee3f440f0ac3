"""Chat templates of Hugging Face model directories.

Importing transformers' renderer takes about two seconds, which every rollout restart would pay.
This module offers templates the same Jinja environment; tests compare the two.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from itertools import takewhile
from pathlib import Path
from typing import Any

from jinja2 import meta, nodes
from jinja2.exceptions import TemplateError
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment
from tokenizers import Tokenizer

_CUT = "<<response continues here>>"
_END_OF_TEXT = "<|endoftext|>"
# Special tokens that transformers' tokenizer classes assume when the files name none.
_CLASS_TOKENS = {
    "LlamaTokenizer": {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"},
    "Qwen2Tokenizer": dict.fromkeys(("eos_token", "unk_token", "pad_token"), _END_OF_TEXT),
    "GPT2Tokenizer": dict.fromkeys(("bos_token", "eos_token", "unk_token"), _END_OF_TEXT),
}


class ChatTemplate:
    """Renders prompts as `apply_chat_template` does; plain text if the model has no template."""

    def __init__(
        self, template: str | None, special: dict[str, Any] | None = None, prefix: str = ""
    ) -> None:
        """`prefix` starts a plain-text prompt. Raises ValueError for invalid Jinja."""
        self._special, self._prefix = special or {}, prefix
        self.definition = (template, special)
        """Equal for two models whose templates render alike."""
        self._template = None
        self.variables: set[str] = set()
        """The arguments that the template reads."""
        if template is not None:
            env = _environment()
            try:
                self._template = env.from_string(template)
                self.variables = meta.find_undeclared_variables(env.parse(template))
            except TemplateError as e:
                raise ValueError(f"the chat template is not valid: {e}") from e

    @classmethod
    def of(cls, model_path: Path, tokenizer: Tokenizer | None = None) -> ChatTemplate:
        """From `chat_template.jinja`, else from `tokenizer_config.json`. Given `tokenizer`, plain
        text starts with the BOS token that it adds, if any. Raises ValueError."""
        config = _read_json(model_path / "tokenizer_config.json")
        template = config.get("chat_template")
        if (file := model_path / "chat_template.jinja").is_file():
            template = file.read_text(encoding="utf-8")
        if isinstance(template, list):
            template = {t["name"]: t["template"] for t in template}
        if isinstance(template, dict):
            if "default" not in template:
                raise ValueError(
                    f"{model_path} has the chat templates {', '.join(template)} but no default; "
                    "save the one to use as chat_template.jinja"
                )
            template = template["default"]
        if tokenizer and template is None:
            return cls.plain(tokenizer)
        return cls(template, _special_tokens(model_path, config))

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
        if self._template is None:
            text = "\n\n".join(m["content"] for m in messages)
            return self._prefix + text.removeprefix(self._prefix)
        *earlier, last = messages
        if is_open := last["role"] == "assistant":
            last = {**last, "content": f"{last['content']}{_CUT} "}
        defaults = {"tools": None, "documents": None, "add_generation_prompt": not is_open}
        variables = {**defaults, **self._special, **(arguments or {}), "messages": [*earlier, last]}
        try:
            text = self._template.render(variables)
        except Exception as e:  # a template is a program and may raise anything
            raise ValueError(f"the model's chat template refuses the prompt: {e}") from e
        return _leave_open(text) if is_open else text


def _leave_open(text: str) -> str:
    before, found, after = text.rpartition(_CUT)
    if not found:
        raise ValueError("the model's chat template drops the final assistant message")
    return before if after.startswith(" ") else before.rstrip()  # the template trims messages


def _read_json(file: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(file.read_bytes())) if file.is_file() else {}
    except (OSError, ValueError, TypeError) as e:
        raise ValueError(f"{file} cannot be read: {e}") from e


def _special_tokens(model_path: Path, config: dict[str, Any]) -> dict[str, str]:
    config = _CLASS_TOKENS.get(str(config.get("tokenizer_class")).removesuffix("Fast"), {}) | config
    if "added_tokens_decoder" not in config:  # the older layout
        config |= _read_json(model_path / "special_tokens_map.json")
    tokens = {k: v for k, v in config.items() if k.endswith("_token")}
    if isinstance(extra := config.get("extra_special_tokens"), dict):
        tokens |= extra
    texts = {k: v.get("content") if isinstance(v, dict) else v for k, v in tokens.items()}
    return {k: v for k, v in texts.items() if isinstance(v, str)}


def _added_prefix(tokenizer: Tokenizer) -> str:
    if not tokenizer.num_special_tokens_to_add(False):
        return ""
    probe = tokenizer.encode("1")
    added = sum(takewhile(bool, probe.special_tokens_mask))
    return "".join(probe.tokens[:added])


class _GenerationTag(Extension):
    """`{% generation %}` marks assistant tokens for fine-tuning; it does not change the text."""

    tags = {"generation"}

    def parse(self, parser: Parser) -> nodes.Node:
        parser.stream.skip()
        return nodes.Scope(parser.parse_statements(("name:endgeneration",), drop_needle=True))


def _environment() -> ImmutableSandboxedEnvironment:
    env: Any = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=[loopcontrols, _GenerationTag]
    )
    env.filters["tojson"] = _to_json
    env.globals["raise_exception"] = _refuse
    env.globals["strftime_now"] = lambda format: datetime.now().strftime(format)
    return env


def _to_json(value: Any, ensure_ascii: bool = False, indent: Any = None, **options: Any) -> str:
    """Unlike Jinja's own filter, this neither sorts keys nor escapes HTML."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, **options)


def _refuse(message: str) -> None:
    raise TemplateError(message)
