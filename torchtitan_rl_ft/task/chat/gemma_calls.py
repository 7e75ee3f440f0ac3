"""Reads Gemma 4's calls: JSON with bare keys, and with a token in place of quotes and escapes."""

from __future__ import annotations

import json
import re
from typing import Any

_START = re.compile(r"call:([^{]*)(?=\{)")
_KEY = re.compile(r"([^:,<{}\[\]]+):")
_STRING = re.compile(r'<\|"\|>(.*?)<\|"\|>', re.DOTALL)
_SCALAR = re.compile(r"true|false|null|None|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")
_SPACE = re.compile(r"[ \n\t]*")
_CLOSING = {"{": "}", "[": "]"}


def read_gemma(text: str) -> tuple[str, dict[str, Any]] | None:
    """The name and arguments in the text between a call's tokens. None if it is malformed."""
    start = _START.match(text)
    if not start:
        return None
    try:
        arguments, end = _value(text, start.end())
    except (ValueError, RecursionError):
        return None
    return None if text[end:] else (start[1], arguments)


def _value(text: str, at: int) -> tuple[Any, int]:
    """The value at `at`, and the end of the white space after it. Raises ValueError."""
    at = _skip(text, at)
    string = _STRING.match(text, at)
    if string:
        return string[1], _skip(text, string.end())
    scalar = _SCALAR.match(text, at)
    if scalar:  # earlier templates write null as None
        return json.loads(scalar[0].replace("None", "null")), _skip(text, scalar.end())
    closing = _CLOSING.get(text[at : at + 1])
    if not closing:
        raise ValueError("expected a value")
    keys, items, at = [], [], _skip(text, at + 1)
    while not text.startswith(closing, at):
        if closing == "}":
            key = _KEY.match(text, at)
            if not key:
                raise ValueError("expected a key")
            keys.append(key[1].strip())
            at = key.end()
        item, at = _value(text, at)
        items.append(item)
        if text.startswith(",", at):
            at = _skip(text, at + 1)
        elif not text.startswith(closing, at):
            raise ValueError("expected a comma")
    return dict(zip(keys, items, strict=True)) if closing == "}" else items, _skip(text, at + 1)


def _skip(text: str, at: int) -> int:
    return next(_SPACE.finditer(text, at)).end()
