"""Finds the thinking and the tool calls in the text of a reply."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection
from typing import Any, Literal

from torchtitan_rl_ft.data.records import excerpt

CallForm = Literal["tagged", "bare"]
"""Qwen writes a call as JSON between tags, Llama as a reply that starts with JSON."""

Call = dict[str, Any]

ToolChoice = str | dict[str, Any]
"""As in OpenAI's chat API: "auto", "none", "required" or {"function": {"name": ...}}."""

CALL, END_CALL, THINK, END_THINK = "<tool_call>", "</tool_call>", "<think>", "</think>"

_THINKING = f"{THINK}|{END_THINK}"
_NEXT_TAG = {None: re.compile(_THINKING), "tagged": re.compile(f"{_THINKING}|{CALL}")}
_NEXT_TAG["bare"] = re.compile(rf"{_THINKING}|<\|python_tag\|>")
_BARE_START = re.compile(r"""[\s;,]*(?=\{\s*["'](name|parameters|type": ?"function)["'])""")
_CALL_END = re.compile(rf"{END_CALL}|(?={CALL}|{_THINKING})|\Z")
_SPACE = re.compile(r"\s*")
_JSON = json.JSONDecoder(strict=False)  # models write code with real line breaks
_MAX_DEPTH = 64
_SPARE_TAGS = 128  # bounds the work for a reply that repeats a tag until its token limit


def parse_reply(
    text: str, form: CallForm | None, tools: Collection[str], max_calls: int
) -> dict[str, Any]:
    """The assistant's message. Without `form`, calls stay in its content. Reads from left to right,
    so a call inside thinking and a tag inside an argument are both just text."""
    content, thoughts, calls, at = "", [], [], 0
    for _ in range(max_calls + _SPARE_TAGS):
        if form == "bare" and not content.strip() and (start := _BARE_START.match(text, at)):
            call, end = _read_call(text, start.end(), tools)
            # Other JSON with a name is an answer.
            if "error" not in call or re.search("parameters|arguments", text[at:end]):
                calls.append(call)
                at = end
                continue
        if not (tag := _NEXT_TAG[form].search(text, at)):
            break
        content += text[at : tag.start()]
        if tag[0] == THINK:
            thought = text[tag.end() :].partition(END_THINK)[0]
            thoughts.append(thought)
            at = tag.end() + len(thought) + len(END_THINK)
        elif tag[0] == END_THINK:
            content, calls, at = "", [], tag.end()
            thoughts = [text[: tag.start()].removeprefix(THINK)]
        else:
            call, at = _read_call(text, tag.end(), tools)
            if form == "tagged":
                end, after = _span(_CALL_END, text, at)
                if text[at:end].strip():
                    call.setdefault("error", f"Expected {END_CALL} after the JSON object.")
                at = after
            calls.append(call)
    content += text[at:]
    for call in calls[max_calls:]:
        call["error"] = f"Too many tool calls in one reply: the limit is {max_calls}."
    message: dict[str, Any] = {"role": "assistant", "content": content.strip() if at else content}
    if thoughts:
        message["reasoning_content"] = "\n".join(thought.strip("\n") for thought in thoughts)
    return message | ({"tool_calls": calls} if calls else {})


def require_call(
    message: dict[str, Any], choice: ToolChoice, tools: Collection[str]
) -> dict[str, Any]:
    """`message`, in which a missing call or one of another tool has an error, if `choice` asks."""
    if isinstance(choice, dict):
        tools = [choice["function"]["name"]]
    elif choice != "required":
        return message
    wanted = "the tool" if len(tools) == 1 else "one of the tools"
    error = {"error": f"This reply must call {wanted} {', '.join(tools)}."}
    calls = message.get("tool_calls") or [new_call("", {})]
    calls = [call if call["function"]["name"] in tools else error | call for call in calls]
    return message | {"tool_calls": calls}


def new_call(name: str, arguments: Any) -> Call:
    return {"type": "function", "function": {"name": name, "arguments": arguments}}


def tagged(call: Call) -> str:
    return f"{CALL}\n{json.dumps(call['function'], ensure_ascii=False)}\n{END_CALL}"


def _read_call(text: str, start: int, tools: Collection[str]) -> tuple[Call, int]:
    """The call whose JSON begins at `start`, and where that JSON ends."""
    try:
        value, end = _JSON.raw_decode(text, _span(_SPACE, text, start)[1])
        fields = value if isinstance(value, dict) else {}
        name = fields.get("name")
        others = fields.keys() - {"name", "type", "id"}
        arguments = fields.get("arguments", fields.get("parameters", None if others else {}))
        if isinstance(arguments, str):
            arguments = _JSON.decode(arguments)
        _check_storable([name, arguments], _MAX_DEPTH)
    except (ValueError, RecursionError) as e:
        error = f"The tool call is not valid JSON: {getattr(e, 'msg', e)}."
        return new_call("", {}) | {"error": error}, _span(_CALL_END, text, start)[0]
    if not isinstance(name, str) or not isinstance(arguments, dict):
        error = "A tool call needs a name and an object of arguments."
        return new_call(name if isinstance(name, str) else "", {}) | {"error": error}, end
    call = new_call(name, arguments)
    if name not in tools:
        call["error"] = f"There is no tool {excerpt(name)}. The tools are: {', '.join(tools)}."
    return call, end


def _span(pattern: re.Pattern[str], text: str, start: int) -> tuple[int, int]:
    """For a pattern that always matches."""
    return next(pattern.finditer(text, start)).span()


def _check_storable(value: Any, depth: int) -> None:
    """Python reads more than the journal can store. Raises ValueError."""
    if depth < 0:
        raise ValueError("it is nested too deeply")
    if isinstance(value, str):
        value.encode()  # half of a surrogate pair
    elif isinstance(value, float) and not math.isfinite(value):
        raise ValueError("a number is not finite")
    elif isinstance(value, list | dict):
        for item in [*value, *value.values()] if isinstance(value, dict) else value:
            _check_storable(item, depth - 1)
