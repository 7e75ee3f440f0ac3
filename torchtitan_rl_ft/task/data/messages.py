"""Chat messages in the forms that data sets store, as role/content dictionaries."""

from __future__ import annotations

import ast
import contextlib
import json
import re
from typing import Any

from torchtitan_rl_ft.base.limits import is_too_deep
from torchtitan_rl_ft.task.data.records import BadRow, excerpt
from torchtitan_rl_ft.task.data.values import encode

Messages = list[dict[str, Any]]

IMAGE = "<image>"
_IMAGE_PLACE = re.compile(rf"{IMAGE}|<\|vision_start\|><\|image_pad\|><\|vision_end\|>")
_ROLES = {
    **{role: role for role in ("system", "developer", "user", "assistant", "tool", "ipython")},
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "bot", "model", "ai"), "assistant"),
    **dict.fromkeys(("observation", "function"), "tool"),
}
_SERIALIZED = re.compile(r"""\s*\[\s*\{\s*["'](role|content|from|value)["']\s*:""")
_SPEAKER = re.compile(r"""["'](role|from)["']\s*:\s*["'](user|human|system)["']""", re.IGNORECASE)
_NUMPY_TEXTS = re.compile(r"""\[('[^'\\]*'|"[^"\\]*")\s+['"]""")  # Python reads ['a' 'b'] as ['ab']


def parse_cell(text: str) -> Any:
    """A structure stored as JSON text or in Python's notation (pandas' to_csv); else None."""
    with contextlib.suppress(ValueError, RecursionError):
        return _unless_deep(json.loads(text, strict=False))
    with contextlib.suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        value = ast.literal_eval(text.strip().replace("}\n {", "}, {"))  # NumPy omits the commas
        return _unless_deep(json.loads(json.dumps(value)))
    return None


def _unless_deep(value: Any) -> Any:
    return None if is_too_deep(value) else value


def structure(value: Any) -> Any:
    """The list or object that `value` stores as text; else `value`."""
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{")):
        return value
    parsed = None if _NUMPY_TEXTS.match(value) else parse_cell(value)
    try:
        encode(parsed)
    except UnicodeError:  # half of a surrogate pair, which no tokenizer takes
        return value
    return value if parsed is None else parsed


def is_chat(value: Any) -> bool:
    """Whether `value` is a list of messages, possibly stored as text."""
    if isinstance(value, str):
        return bool(_SERIALIZED.match(value) and _SPEAKER.search(value))
    first = value[0] if value and isinstance(value, list) else None
    return isinstance(first, dict) and str(first.get("role") or first.get("from")).lower() in _ROLES


def last_question(prompt: str | Messages, column: str = "prompt") -> dict[str, Any]:
    """The last user message. Raises BadRow."""
    if isinstance(prompt, str):
        return {"role": "user", "content": prompt}
    for message in reversed(prompt):
        if message["role"] == "user":
            return message
    raise BadRow(f"'{column}' has no user message")


def has_question(prompt: str | Messages) -> bool:
    """False for a prompt that an environment has to complete."""
    texts = (
        [prompt]
        if isinstance(prompt, str)
        else [m["content"] for m in prompt if m["role"] == "user"]
    )
    return bool(texts and texts[-1].strip())


def as_prompt(value: Any, column: str, *, unfinished: bool = False) -> str | Messages:
    """Text or normalized messages. `unfinished` allows empty user messages. Raises BadRow."""
    if isinstance(value, str):
        if not is_chat(value):
            return value
        value = parse_cell(value)
        if value is None:
            raise BadRow(f"'{column}' starts like a list of messages but is not valid JSON")
    if isinstance(value, dict):
        value = value.get("messages", [value])
    if not isinstance(value, list) or not all(isinstance(m, dict) for m in value):
        raise BadRow(
            f"'{column}' must be text or a list of messages, "
            f"not the {type(value).__name__} {excerpt(value)}"
        )
    return [_message(m, f"message {i} of '{column}'", unfinished) for i, m in enumerate(value, 1)]


def without_outer_places(text: str) -> str:
    """A placeholder within a sentence is part of its meaning, so it stays."""
    return re.sub(rf"^\s*({IMAGE}\s*)+|({IMAGE}\s*)+$", "", text)


def count_places(prompt: str | Messages) -> int:
    """The number of placeholders for images."""
    texts = [prompt] if isinstance(prompt, str) else [message["content"] for message in prompt]
    return sum(len(_IMAGE_PLACE.findall(text)) for text in texts)


def with_images(prompt: str | Messages, marks: list[str]) -> str | Messages:
    """Put the marks that `prompt` lacks at its placeholders or else, as TRL does, at the start of
    its first user message. Raises BadRow."""
    if marks and isinstance(prompt, str) and all(mark in prompt for mark in marks):
        if _IMAGE_PLACE.search(prompt):
            raise BadRow(
                f"both data.prompt_template and the text's {IMAGE} place the images; take their "
                "column out of the template"
            )
        return prompt
    messages = [last_question(prompt)] if isinstance(prompt, str) else prompt
    text = "\n".join(message["content"] for message in messages)
    places = count_places(prompt)
    marks = [mark for mark in marks if places == len(marks) or mark not in text]
    if not places:
        first = next(message for message in messages if message["role"] == "user")
        first["content"] = "".join(marks) + first["content"]
    elif places != len(marks):
        raise BadRow(
            f"the prompt's image parts and {IMAGE} placeholders ({places}) do not match the "
            f"images to put there ({len(marks)}); write one for each image, or none"
        )
    for message in messages:
        message["content"] = _IMAGE_PLACE.sub(lambda _: marks.pop(0), message["content"])
    return messages[0]["content"] if isinstance(prompt, str) else messages


def _message(stored: dict[str, Any], where: str, unfinished: bool) -> dict[str, Any]:
    # Arrow pads each message with the fields of all others, and templates test for presence.
    rest = {k: v for k, v in stored.items() if v is not None}
    speaker = rest.pop("role", None) or rest.pop("from", None)
    if speaker is None:
        raise BadRow(f"{where} has no role; its fields are {', '.join(stored)}")
    role = _ROLES.get(str(speaker).strip().lower())
    if role is None:
        raise BadRow(f"{where} has the role {excerpt(speaker)}; use system, user or assistant")
    content = rest.pop("content") if "content" in rest else rest.pop("value", "")
    if isinstance(content, list):
        content = "".join(_text_part(part, where) for part in content)
    if not isinstance(content, str):
        raise BadRow(f"the content of {where} must be text, not {excerpt(content)}")
    if role == "user" and not content.strip() and not unfinished:
        raise BadRow(f"{where} has no content")
    return {"role": role, "content": content, **rest}


def _text_part(part: Any, where: str) -> str:
    text = part.get("text") if isinstance(part, dict) else part
    padding = text == "" and isinstance(part, dict) and part.get("type") in ("video", "audio")
    if padding or not isinstance(text, str):
        raise BadRow(
            f"{where} has a part that is not text: {excerpt(part)}; video, audio, and images "
            "with an environment are not supported"
        )
    return text
