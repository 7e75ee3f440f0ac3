"""Gives calls and their results the shape that the templates of `call_tokens` families need."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any, Literal

from torchtitan_rl_ft.task.chat.call_tokens import CALL_TOKENS, KIMI_ID, TokenForm, json_text
from torchtitan_rl_ft.task.data.messages import Messages

TOOL_ROLES = ("tool", "ipython")

Passing = Literal["objects", "json", "content"]
"""A template takes a call's arguments as an object or as JSON text, or it gets the whole call as
part of the message's content."""


def shaped(messages: Messages, form: TokenForm, passing: Passing) -> Messages:
    """A copy of `messages` for a template of this form."""
    messages = [m | {"role": "tool"} if m["role"] in TOOL_ROLES else dict(m) for m in messages]
    for message in messages:
        calls = [dict(call) for call in message.pop("tool_calls", ())]
        if not calls:
            continue
        if passing == "content":
            message["content"] += CALL_TOKENS[form].written(calls)
            continue
        message["tool_calls"] = calls
        for call in calls if passing == "json" else ():
            function = call["function"]
            call["function"] = function | {"arguments": json_text(function["arguments"])}
    if form == "kimi":
        _set_kimi_ids(messages)
    return _with_results_inside(messages) if form == "gemma" else messages


def _set_kimi_ids(messages: Messages) -> None:
    """An id names the tool, and heads the result. A call keeps an id that has that form."""
    pairs, numbers = list(_pairs(messages)), itertools.count()
    for call in (call for message in messages for call in message.get("tool_calls", ())):
        name, number, own = call["function"]["name"], next(numbers), str(call.get("id"))
        found = KIMI_ID.fullmatch(own)
        if not (found and found["name"] == name):
            call["id"] = f"functions.{name}:{number}"
    for message, call in pairs:
        if message["role"] == "tool":
            name = message.get("name", "")
            message["tool_call_id"] = call["id"] if call else f"functions.{name}:{next(numbers)}"


def _with_results_inside(messages: Messages) -> Messages:
    """Every revision of Gemma 4's template takes results as a field of the message with the calls.
    A result that follows no calls stays a message."""
    kept: Messages = []
    for message, call in _pairs(messages):
        if message["role"] == "tool" and kept and "tool_calls" in kept[-1]:
            name = (call and call["function"]["name"]) or message.get("name") or "unknown"
            results = kept[-1].get("tool_responses", [])
            kept[-1]["tool_responses"] = [*results, {"name": name, "response": message["content"]}]
        else:
            kept.append(message)
    return kept


def _pairs(messages: Messages) -> Iterator[tuple[dict[str, Any], dict[str, Any] | None]]:
    """Each message with the call that it answers: the one with its id, or else the first one of its
    tool that has no result, or else the first one without a result."""
    unanswered: list[dict[str, Any]] = []
    for message in messages:
        call = None
        if message["role"] == "assistant":
            unanswered = list(message.get("tool_calls", ()))
        elif message["role"] == "tool" and unanswered:
            own, name = message.get("tool_call_id", ""), message.get("name")
            fits = [(c.get("id") == own, c["function"]["name"] == name) for c in unanswered]
            call = unanswered.pop(fits.index(max(fits)))
        yield message, call
