"""Finds the thinking and the tool calls in the text of a reply.

A call that SGLang's parser would not read gets an error, so that training does not reward it.
docs/reference/tool-calls.md lists the exceptions.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Mapping
from itertools import pairwise
from typing import Any, Literal

from torchtitan_rl_ft.base.limits import MAX_CALL_DEPTH
from torchtitan_rl_ft.task.chat.call_tokens import CALL_TOKENS, TokenForm
from torchtitan_rl_ft.task.chat.gemma_calls import read_gemma
from torchtitan_rl_ft.task.chat.thinking import END_TAGS, THINK, Thinking
from torchtitan_rl_ft.task.chat.xml_calls import FUNCTION, read_function, read_glm
from torchtitan_rl_ft.task.data.records import excerpt

CallForm = Literal["tagged", "xml", "bare", "mistral", "loose mistral"] | TokenForm
"""Qwen writes a call as JSON or XML between tags, Llama as a reply that starts with JSON, and
Mistral after [TOOL_CALLS]. "loose mistral" adds two spellings that SGLang does not read."""

Call = dict[str, Any]

ToolChoice = str | dict[str, Any]
"""As in OpenAI's chat API: "auto", "none", "required" or {"function": {"name": ...}}."""

CALL, END_CALL = "<tool_call>", "</tool_call>"

_ANY_MODEL = Thinking()
_THINKING = "|".join(map(re.escape, _ANY_MODEL.tags))
_PYTHON_TAG, _CALLS = "<|python_tag|>", "[TOOL_CALLS]"
_OPENING = {None: THINK, "tagged": CALL, "xml": CALL, "bare": _PYTHON_TAG}
_NAMED = re.compile(r"([^\[]*)(?:\[CALL_ID\](\w*))?\[ARGS\]")
_BARE_START = re.compile(r"""[\s;,]*(?=\{\s*["'](name|parameters|type": ?"function)["'])""")
_BARE_NEXT = re.compile(r"[\s;,]*(?:<\|python_tag\|>)?(?=\{)")
_BARE_GAP = re.compile(r"[ \t\n\r]*(?:;[ \t\n\r]*)?(?:<\|python_tag\|>[ \t\n\r]*)*")
_ONLY_CALLS = 'Reply with only the JSON of the calls, separated by ";".'
_CALL_END = re.compile(rf"{END_CALL}|(?={CALL}|{_THINKING})|\Z")
_SPACE = re.compile(r"\s*")
_JSON = json.JSONDecoder()
_SPARE_TAGS = 128  # bounds the work for a reply that repeats a tag until its token limit


def parse_reply(
    text: str,
    form: CallForm | None,
    tools: Collection[str],
    max_calls: int,
    schemas: Mapping[str, Any] | None = None,
    thinking: Thinking = _ANY_MODEL,
) -> dict[str, Any]:
    """The assistant's message. Without `form`, calls stay in its content. Reads from left to right,
    so a call inside thinking and a thinking tag inside an argument are both just text. `schemas`
    has each tool's parameters."""
    content, thoughts, calls, at = "", [], [], 0
    next_tag = re.compile("|".join(map(re.escape, [*thinking.tags, *_openings(form)])))
    for _ in range(max_calls + _SPARE_TAGS):
        if form == "bare" and calls and (start := _BARE_NEXT.match(text, at)):
            call, at = _read_bare(text, start.end(), at)
            calls.append(call)
            continue
        if form == "bare" and not content.strip() and (start := _BARE_START.match(text, at)):
            call, end = _read_bare(text, start.end(), None)
            # Other JSON with a name is an answer.
            if ("error" not in call and call["function"]["name"] in tools) or re.search(
                "parameters|arguments", text[at:end]
            ):
                if start.end() and not thoughts:  # SGLang needs it at the very start
                    call.setdefault("error", _ONLY_CALLS)
                calls.append(call)
                at = end
                continue
        tag = next_tag.search(text, at)
        if not tag:
            break
        content += text[at : tag.start()]
        if tag[0] in END_TAGS:
            thought = text[tag.end() :].partition(END_TAGS[tag[0]])[0]
            thoughts.append(thought)
            at = tag.end() + len(thought) + len(END_TAGS[tag[0]])
        elif tag[0] in END_TAGS.values():
            content, calls, at = "", [], tag.end()
            start_tag = next(filter(text.startswith, thinking.start_tags), "")
            thoughts = [text[len(start_tag) : tag.start()]]
        elif form in CALL_TOKENS:
            call, at = _read_between_tokens(text, tag.start(), form, schemas or {})
            calls.append(call)
        elif form == "bare":
            call, at = _read_bare(text, tag.end(), at if calls else None)
            calls.append(call)
        elif form == "tagged":
            call, at = _read_tagged(text, tag.end())
            calls.append(call)
        elif form == "xml":
            call, at = _read_xml(text, tag.end(), schemas or {})
            calls.append(call)
        else:
            found, at = _read_mistral(text, tag.end(), loose=form != "mistral")
            calls += found[: max_calls + _SPARE_TAGS]
    content += text[at:]
    for earlier, call in pairwise(calls if form == "bare" else ()):
        if "error" in earlier:  # SGLang may have stopped there
            call.setdefault("error", _ONLY_CALLS)
    for call in calls:
        name = call["function"]["name"]
        if name not in tools and "error" not in call:
            call["error"] = f"There is no tool {excerpt(name)}. The tools are: {', '.join(tools)}."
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


def _openings(form: CallForm | None) -> list[str]:
    if form in CALL_TOKENS:
        return list(filter(None, [CALL_TOKENS[form].section[0], CALL_TOKENS[form].start]))
    return [_OPENING.get(form, _CALLS)]


def _read_tagged(text: str, start: int) -> tuple[Call, int]:
    """Like the other readers: the call that begins at `start`, and where it ends."""
    call, at = _read_json(text, start)
    end, after = _span(_CALL_END, text, at)
    if text[at:end].strip() or end == after < len(text):
        call.setdefault("error", f"Expected {END_CALL} after the JSON object.")
    if END_CALL in text[start:at]:
        call.setdefault("error", f"An argument cannot contain {END_CALL}.")
    return call, after


def _read_xml(text: str, start: int, schemas: Mapping[str, Any]) -> tuple[Call, int]:
    body, closing, _ = text[start:].partition(END_CALL)
    try:
        call = _checked(*read_function(body, schemas))
    except ValueError as e:
        call = _malformed(str(e))
    if not closing and (END_CALL in text or FUNCTION in text[:start]):
        call.setdefault("error", f"Expected {END_CALL} after </function>.")
    return call, start + len(body) + len(closing)


def _read_between_tokens(
    text: str, start: int, form: TokenForm, schemas: Mapping[str, Any]
) -> tuple[Call, int]:
    """The call includes the start or end of its section, if that is next to it."""
    tokens = CALL_TOKENS[form]
    first, last = tokens.section
    malformed = f"Write a tool call as {tokens.example}."
    at = _span(_SPACE, text, start + len(first))[1] if text.startswith(first, start) else start
    if not text.startswith(tokens.start, at):
        return _malformed(malformed), at
    body, closing, _ = text[at + len(tokens.start) :].partition(tokens.end)
    at += len(tokens.start + body + closing)
    if last and text.startswith(last, following := _span(_SPACE, text, at)[1]):
        at = following + len(last)
    try:
        call = _read_body(body, form, schemas) or _malformed(malformed)
    except ValueError as e:
        call = _malformed(str(e))
    if not closing or text.find(first, 0, start + len(first)) < 0:
        call.setdefault("error", malformed)
    return call, at


def _read_body(body: str, form: TokenForm, schemas: Mapping[str, Any]) -> Call | None:
    """None if the body has another form. Raises ValueError."""
    tokens = CALL_TOKENS[form]
    if not tokens.json_body:
        if form == "gemma":
            function = read_gemma(body)
        else:
            function = read_glm(body, schemas, line_break=form == "glm 4.5")
        return _checked(*function) if function else None
    if body.count(tokens.mark) != 1 or not (parts := tokens.json_body.fullmatch(body)):
        return None
    own = {"id": parts["id"]} if form == "kimi" else {}
    try:
        arguments, end = _decode(parts["json"], 0)
    except ValueError as e:
        return _malformed(str(e), parts["name"]) | own
    return None if parts["json"][end:].strip() else _checked(parts["name"], arguments) | own


def _read_bare(text: str, start: int, after: int | None) -> tuple[Call, int]:
    """Read a call in Llama's form. `after` is the end of the call before it, or None if the call
    is the first one. SGLang stops reading at anything but a separator between two calls."""
    brace = _span(_SPACE, text, start)[1]
    call, end = _read_json(text, brace)
    gap = text[start if after is None else after : brace]
    # SGLang skips all text before the first tag.
    found = text.find(_PYTHON_TAG) < brace and _BARE_GAP.fullmatch(gap)
    if after is not None and not gap.strip() and "error" not in call:
        found = found and _decode(text, brace)[0].keys() & {"parameters", "arguments"}
    if not found:
        call.setdefault("error", _ONLY_CALLS)
    return call, end


def _read_mistral(text: str, start: int, *, loose: bool) -> tuple[list[Call], int]:
    """A list of calls, or one name with its arguments. SGLang reads only the first list, no name
    beside a list, and nothing after a malformed call."""
    named, first_list = _NAMED.match(text, start), text.find(f"{_CALLS} [")
    hidden = first_list >= 0 or text.count(_CALLS[:-1], 0, start) > text.count(_CALLS, 0, start)
    try:
        if named and named[1].strip() and not hidden and (loose or named[2] is None):
            arguments, end = _decode(text, named.end())
            values = [{"name": named[1].strip(), "arguments": arguments, "id": named[2]}]
            end = end if isinstance(arguments, dict) else len(text)
        elif first_list == start - len(_CALLS) or (loose and text.startswith("[", start)):
            values, end = _decode(text, start)
        else:
            values, end = [], start
    except ValueError as e:
        return [_malformed(str(e))], len(text)
    if not values or not all(isinstance(value, dict) for value in values):
        forms = '[{"name": ..., "arguments": {...}}] after a space, or NAME[ARGS]{...}'
        return [_malformed(f"After {_CALLS}, write either one list {forms}.")], len(text)
    ids = ({"id": value["id"]} if is_mistral_id(value.get("id")) else {} for value in values)
    return [_call_of(value) | own for value, own in zip(values, ids, strict=True)], end


def is_mistral_id(value: object) -> bool:
    return isinstance(value, str) and bool(re.fullmatch("[a-zA-Z0-9]{9}", value))


def _read_json(text: str, start: int) -> tuple[Call, int]:
    try:
        value, end = _decode(text, start)
    except ValueError as e:
        return _malformed(str(e)), _span(_CALL_END, text, start)[0]
    return _call_of(value if isinstance(value, dict) else {}), end


def _decode(text: str, start: int) -> tuple[Any, int]:
    """Raises ValueError."""
    try:
        return _JSON.raw_decode(text, _span(_SPACE, text, start)[1])
    except (ValueError, RecursionError) as e:
        cause = str(getattr(e, "msg", e))
        cause = "write a line break as \\n, and a tab as \\t" if "control char" in cause else cause
        raise ValueError(f"The tool call is not valid JSON: {cause}.") from None


def _call_of(fields: dict[str, Any]) -> Call:
    others = fields.keys() - {"name", "type", "id"}
    parameters = fields.get("parameters", None if others else {})
    return _checked(fields.get("name"), parameters or fields.get("arguments", parameters))


def _checked(name: Any, arguments: Any) -> Call:
    try:
        _check_storable([name, arguments], MAX_CALL_DEPTH)
    except ValueError as e:
        return _malformed(f"The tool call is not valid JSON: {e}.")
    if isinstance(name, str) and isinstance(arguments, dict):
        return new_call(name, arguments)
    error = "A tool call needs a name and an object of arguments."
    return _malformed(error, name if isinstance(name, str) else "")


def _malformed(error: str, name: str = "") -> Call:
    return new_call(name, {}) | {"error": error}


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
