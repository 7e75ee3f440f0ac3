"""Reads, compares and answers requests of OpenAI's Chat Completions API."""

from __future__ import annotations

import json
import os
import secrets
import time
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.environments.protocol import Message, Tool, warn

MODEL = "policy"

_READ = {"messages", "tools", "stream", "stream_options"}
_LABELS = {"model", "user", "metadata", "store", "prompt_cache_key", "safety_identifier"}
_NEUTRAL = {
    "n": 1,
    "logprobs": False,
    "top_logprobs": 0,
    "modalities": ["text"],
    "tool_choice": "auto",
    "parallel_tool_calls": True,
    "response_format": {"type": "text"},
    "frequency_penalty": 0,
    "presence_penalty": 0,
}
# The answer would lack what these ask for.
_REFUSED = {"n", "logprobs", "top_logprobs", "modalities", "audio", "functions", "function_call"}
_KEYS = {
    "temperature": "rollout.temperature",
    "top_p": "rollout.top_p",
    "top_k": "rollout.top_k",
    "seed": "rl.seed",
    "max_tokens": "environment.max_reply_tokens",
    "max_completion_tokens": "environment.max_reply_tokens",
    "parallel_tool_calls": "environment.max_calls",
}


class Refusal(Exception):
    """A request that cannot be part of the episode."""

    def __init__(self, code: str, reason: str) -> None:
        super().__init__(f"{code}: {reason}")
        self.code = code


@dataclass(frozen=True)
class Request:
    messages: list[Message]
    tools: list[Tool]
    stream: bool = field(compare=False)

    @classmethod
    def parse(cls, data: bytes) -> Request:
        """Raises Refusal."""
        try:
            body = json.loads(data)
            _check_parameters(body)
            messages = _order_results([_message(each) for each in body["messages"]])
            request = cls(messages, body.get("tools") or [], bool(body.get("stream")))
            _by_name(request.tools)
        except (ValueError, KeyError, TypeError, AttributeError) as e:
            reason = f"send JSON with chat messages and function tools ({type(e).__name__}: {e})"
            raise Refusal("invalid_request", reason) from e
        if not messages or messages[-1]["role"] == "assistant":
            raise Refusal("invalid_request", "end the messages with one for the model to answer")
        return request

    def after(self, previous: Request, reply: Message) -> list[Message]:
        """The messages that follow `previous` and its reply. Raises Refusal."""
        history = [*previous.messages, reply]
        if change := _rewrite(history, self.messages):
            remedy = "An episode is one row of tokens, so an agent may only append messages"
            raise Refusal("rewritten_history", f"{change}. {remedy}")
        old, new = _by_name(previous.tools), _by_name(self.tools)
        for name in old | new:
            if old.get(name) != new.get(name):
                how = "added" if name not in old else "changed" if name in new else "removed"
                reason = f"the tool {name!r} was {how}. Send the same tools with every request"
                raise Refusal("changed_tools", reason)
        return self.messages[len(history) :]


def _check_parameters(body: dict[str, Any]) -> None:
    for name, value in body.items():
        if name in _READ or name in _LABELS or value in (None, [], {}, _NEUTRAL.get(name)):
            continue
        if name in _REFUSED:
            reason = f"the endpoint answers with one message of text and tool calls; remove {name}"
            raise Refusal("unsupported_parameter", reason)
        remedy = f"set {_KEYS[name]} instead" if name in _KEYS else "remove it"
        warn(f"the agent's request parameter {name} has no effect: {remedy}")


def _by_name(tools: list[Tool]) -> dict[str, Tool]:
    return {tool["function"]["name"]: tool for tool in tools}


def _message(sent: dict[str, Any]) -> Message:
    role = "system" if sent["role"] == "developer" else sent["role"]
    if role not in ("system", "user", "assistant", "tool"):
        raise ValueError(f"unknown role {role!r}")
    message: Message = {"role": role, "content": _text(sent.get("content"))}
    for key in ("name", "tool_call_id", "reasoning_content"):
        if sent.get(key):
            message[key] = sent[key]
    for call in sent.get("tool_calls") or ():
        arguments = call["function"].get("arguments") or {}
        if isinstance(arguments, str):
            arguments = json.loads(arguments)
        function = {"name": call["function"]["name"], "arguments": arguments}
        calls = message.setdefault("tool_calls", [])
        calls.append({"id": call.get("id"), "type": "function", "function": function})
    return message


def _text(content: Any) -> str:
    if content is None or isinstance(content, str):
        return content or ""
    if not isinstance(content, list):
        raise TypeError(f"content must be text or a list of parts, not {type(content).__name__}")
    for part in content:
        if part["type"] != "text":
            raise Refusal("unsupported_content", f"send text, not a part of type {part['type']!r}")
    return "\n".join(part["text"] for part in content)


def _order_results(messages: list[Message]) -> list[Message]:
    """Names tool results and sorts them like their calls, which is how the model matches them.
    Drops the ids: a client may invent others in each request or replay."""
    for start, message in enumerate(messages, 1):
        calls = message.get("tool_calls", [])
        places = {call.pop("id"): place for place, call in enumerate(calls)}
        results = messages[start : start + len(calls)]
        if len(places) == len(calls) and all(m.get("tool_call_id", "") in places for m in results):
            results.sort(key=lambda result: places[result["tool_call_id"]])
            messages[start : start + len(calls)] = results
            for result in results:
                result["name"] = calls[places[result["tool_call_id"]]]["function"]["name"]
        message.pop("tool_call_id", None)
    return messages


def _rewrite(history: list[Message], messages: list[Message]) -> str:
    """How `messages` fails to continue `history`. Empty if it does."""
    for index, known in enumerate(history):
        where = f"messages[{index}] ({known['role']})"
        if index == len(messages):
            return f"{where} is missing"
        sent = _meaning(messages[index])
        for name, old in _meaning(known).items():
            if old != sent[name]:
                start = max(0, len(os.path.commonprefix([old, sent[name]])) - 30)
                was, now = (text[start : start + 80] for text in (old, sent[name]))
                return f"the {name} of {where} changed from {was!r} to {now!r}"
    for index in range(len(history), len(messages)):
        if messages[index]["role"] == "assistant":
            return f"messages[{index}] is a reply that the model did not write"
    return ""


def _meaning(message: Message) -> dict[str, str]:
    calls = [call["function"] for call in message.get("tool_calls", ())]
    return {
        "role": message["role"],
        "content": (message["content"] or "").strip(),
        "tool_calls": json.dumps(calls, sort_keys=True),
    }


def completion(reply: Message, finish_reason: str, stream: bool) -> str:
    """The body of the answer. A stream has the whole reply in its first chunk."""
    message: Message = {"role": "assistant", "content": reply["content"] or ""}
    if reply.get("reasoning_content"):
        message["reasoning_content"] = reply["reasoning_content"]
    for index, call in enumerate(reply.get("tool_calls", ())):
        function = call["function"] | {"arguments": json.dumps(call["function"]["arguments"])}
        sent = call | {"function": function} | ({"index": index} if stream else {})
        message.setdefault("tool_calls", []).append(sent)
    head = {
        "id": f"chatcmpl-{secrets.token_hex(8)}",
        "object": "chat.completion.chunk" if stream else "chat.completion",
        "created": int(time.time()),
        "model": MODEL,
        # Environments see no tokens, but many clients require these fields.
        "usage": {"prompt_tokens": 0, "completion_tokens": 0, "total_tokens": 0},
    }

    def body(**choice: Any) -> str:
        return json.dumps(head | {"choices": [{"index": 0, **choice}]})

    if not stream:
        return body(message=message, finish_reason=finish_reason)
    chunks = [body(delta=message, finish_reason=None), body(delta={}, finish_reason=finish_reason)]
    return "".join(f"data: {chunk}\n\n" for chunk in [*chunks, "[DONE]"])
