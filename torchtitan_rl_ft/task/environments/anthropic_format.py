"""Translates requests of Anthropic's Messages API to chat requests, and writes their answers."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from torchtitan_rl_ft.task.environments.openai_format import (
    Answer,
    ContextFull,
    Json,
    Refusal,
    named_events,
)
from torchtitan_rl_ft.task.environments.protocol import Message

_TRANSLATED = {"system", "stop_sequences", "thinking", "output_config", "tool_choice"}
_ABOUT_HOSTING = {"cache_control", "inference_geo", "speed"}
_CHOICES = {"auto": "auto", "any": "required", "none": "none"}
_STOP_REASONS = {"length": "max_tokens", "tool_calls": "tool_use"}
_ERRORS = {401: "authentication_error", 404: "not_found_error", 413: "request_too_large"}


def as_chat(body: Json) -> Json:
    """Raises like `Request.parse`, which also judges the parameters that are not known here."""
    chat = {k: v for k, v in body.items() if k not in _TRANSLATED | _ABOUT_HOSTING}
    system = [{"role": "system", "content": body["system"]}] if body.get("system") else []
    chat["messages"] = [m for sent in [*system, *body["messages"]] for m in _messages(sent)]
    chat["tools"] = [_tool(each) for each in body.get("tools") or ()]
    chat["stop"] = body.get("stop_sequences")
    choice = body.get("tool_choice") or {"type": "auto"}
    if choice["type"] == "tool":
        chat["tool_choice"] = {"type": "function", "function": {"name": choice["name"]}}
    else:
        chat["tool_choice"] = _CHOICES[choice["type"]]
    chat["parallel_tool_calls"] = not choice.get("disable_parallel_tool_use")
    output = dict(body.get("output_config") or {})
    form = output.pop("format", None)
    if form:
        chat["response_format"] = {"type": form["type"], "json_schema": form}
    thinking = dict(body.get("thinking") or {})
    if thinking:
        switch = {"enable_thinking": thinking.pop("type") != "disabled"}
        chat["chat_template_kwargs"] = switch | (body.get("chat_template_kwargs") or {})
        thinking.pop("display", None)  # a client needs the text to send it back
    return output | thinking | chat


def as_request(body: Json) -> Json:
    """Like `as_chat`, for a request that wants a reply."""
    chat = as_chat(body)
    if chat["messages"] and chat["messages"][-1]["role"] == "assistant":
        reason = "a final assistant message is not continued: end with a user message"
        raise Refusal("unsupported_content", reason)
    return chat


def write(body: Json, answer: Answer) -> str:
    """The answer to `body`. A stream has one delta for each block."""
    usage = {"input_tokens": answer.prompt_tokens, "output_tokens": answer.completion_tokens}
    reason = _STOP_REASONS.get(answer.finish_reason)
    reason = reason or ("stop_sequence" if answer.stop_string else "end_turn")
    message = {
        "id": f"msg_{answer.id}",
        "type": "message",
        "role": "assistant",
        "model": answer.model,
        "content": list(_blocks(answer)),
        "stop_reason": reason,
        "stop_sequence": answer.stop_string if reason == "stop_sequence" else None,
        "usage": usage | {"cache_creation_input_tokens": 0, "cache_read_input_tokens": 0},
    }
    return named_events(_events(message)) if body.get("stream") else json.dumps(message)


def error(refusal: Refusal) -> Json:
    """Clients recognize a full context by Anthropic's wording."""
    text = str(refusal)
    if isinstance(refusal, ContextFull):
        text = f"prompt is too long: {refusal.tokens} tokens > {refusal.limit} maximum"
    elif refusal.code == "context_length_exceeded":
        text = f"prompt is too long: {text}"
    kind = _ERRORS.get(refusal.status, "invalid_request_error")
    return {"type": "error", "error": {"type": kind, "message": text}}


def _tool(sent: Json) -> Json:
    function = {"name": sent.get("name")} | {
        ours: sent[theirs]
        for ours, theirs in (("description", "description"), ("parameters", "input_schema"))
        if sent.get(theirs) is not None
    }
    kind = sent.get("type") or "custom"
    if kind == "custom" and not isinstance(function["name"], str):
        raise TypeError("a tool needs a name")
    return {"type": "function" if kind == "custom" else kind, "function": function}


def _messages(sent: Json) -> list[Message]:
    """Each result of a tool is a block in a user's message, but a chat message of its own."""
    role, content = sent["role"], sent["content"]
    if isinstance(content, str) or not content:
        return [{"role": role, "content": content}]
    messages: list[Message] = []
    for block in content:
        kind = block["type"]
        if kind == "tool_result":
            parts = block.get("content")
            result = {"role": "tool", "tool_call_id": block["tool_use_id"]}
            result["content"] = list(map(_text, parts)) if isinstance(parts, list) else parts
            messages.append(result | {"error": bool(block.get("is_error"))})
            continue
        if not messages or messages[-1]["role"] != role:
            messages.append({"role": role, "content": []})
        message = messages[-1]
        if kind == "tool_use":
            function = {"name": block["name"], "arguments": block["input"]}
            message.setdefault("tool_calls", []).append({"id": block["id"], "function": function})
        elif kind == "thinking":
            thoughts = message.get("reasoning_content"), block["thinking"]
            message["reasoning_content"] = "\n".join(filter(None, thoughts))
        else:
            message["content"].append(_text(block))
    return messages


def _text(block: Json) -> Json:
    if block["type"] != "text":
        raise Refusal("unsupported_content", f"send text, not a block of type {block['type']!r}")
    return block


def _blocks(answer: Answer) -> Iterator[Json]:
    reply = answer.message
    text, calls = reply["content"] or "", reply.get("tool_calls") or ()
    thought = reply.get("reasoning_content")
    if thought:
        # Some clients drop thinking without a signature.
        yield {"type": "thinking", "thinking": thought, "signature": answer.id}
    if text or not calls:
        yield {"type": "text", "text": text}
    for call in calls:
        name, arguments = call["function"]["name"], call["function"]["arguments"]
        yield {"type": "tool_use", "id": call["id"], "name": name, "input": arguments}


def _events(message: dict[str, Any]) -> Iterator[Json]:
    end = {key: message[key] for key in ("stop_reason", "stop_sequence")}
    usage = message["usage"]
    begun = dict.fromkeys(end) | {"content": [], "usage": usage | {"output_tokens": 0}}
    yield {"type": "message_start", "message": message | begun}
    for index, block in enumerate(message["content"]):
        if block["type"] == "tool_use":
            empty: Json = {"input": {}}
            deltas = [{"type": "input_json_delta", "partial_json": json.dumps(block["input"])}]
        else:
            empty = {key: "" for key in block if key != "type"}
            deltas = [{"type": f"{key}_delta", key: block[key]} for key in empty]
        yield {"type": "content_block_start", "index": index, "content_block": block | empty}
        for delta in deltas:
            yield {"type": "content_block_delta", "index": index, "delta": delta}
        yield {"type": "content_block_stop", "index": index}
    yield {"type": "message_delta", "delta": end, "usage": usage}
    yield {"type": "message_stop"}
