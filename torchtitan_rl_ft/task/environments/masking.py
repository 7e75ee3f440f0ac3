"""Compares messages apart from the text that environment.replay_ignore matches."""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import re
from collections.abc import Iterator, Sequence
from typing import Any

from torchtitan_rl_ft.task.environments.protocol import Message, Tool

IGNORED = "<ignored>"


class Mask:
    def __init__(self, patterns: Sequence[str] = ()) -> None:
        self._patterns = [re.compile(pattern) for pattern in patterns]

    def __call__(self, value: Any) -> Any:
        """Replace every match in a string, or in the strings of a JSON value."""
        if not self._patterns:
            return value
        if isinstance(value, dict):
            return {key: self(item) for key, item in value.items()}
        if isinstance(value, list):
            return [self(item) for item in value]
        if isinstance(value, str):
            for pattern in self._patterns:
                value = pattern.sub(lambda match: match[0] and IGNORED, value)
        return value

    def digest(self, messages: Sequence[Message]) -> str:
        """Equal for messages without a `difference`. Empty if there are no patterns."""
        if not self._patterns:
            return ""
        return hashlib.sha256(json.dumps(list(self._parts(messages))).encode()).hexdigest()[:32]

    def difference(self, old: Sequence[Message], new: Sequence[Message]) -> str:
        """Describe the first difference. Empty if there is none."""
        if len(old) != len(new):
            return f"the number of messages changed from {len(old)} to {len(new)}"
        pairs = zip(self._parts(old), self._parts(new), strict=True)
        return next((_change(name, was, now) for (name, was), (_, now) in pairs if was != now), "")

    def tool_difference(self, old: Sequence[Tool], new: Sequence[Tool]) -> str:
        """Like `difference`."""
        for n, pair in enumerate(itertools.zip_longest(old, new), 1):
            was, now = map(self._text, pair)
            if was != now:
                return _change(f"tool {n}", was, now)
        return ""

    def _parts(self, messages: Sequence[Message]) -> Iterator[tuple[str, str]]:
        for n, message in enumerate(messages, 1):
            yield f"the role of message {n}", message["role"]
            yield f"message {n} ({message['role']})", self._text(message.get("content") or "")
            for key in ("name", "reasoning_content"):
                yield f"the {key} of message {n}", self._text(message.get(key) or "")
            calls = _without_ids(message.get("tool_calls") or "")
            yield f"the tool_calls of message {n}", self._text(calls)

    def _text(self, value: Any) -> str:
        value = self(value)
        return value if isinstance(value, str) else json.dumps(value, sort_keys=True)


def _without_ids(calls: Any) -> Any:
    """An agent may invent other ids for its calls in each replay."""
    if isinstance(calls, list):
        return list(map(_without_ids, calls))
    return {k: v for k, v in calls.items() if k != "id"} if isinstance(calls, dict) else calls


def _change(what: str, old: str, new: str) -> str:
    start = max(0, len(os.path.commonprefix([old, new])) - 30)
    was, now = (text[start : start + 60] for text in (old, new))
    return f"{what} changed from {was!r} to {now!r}"
