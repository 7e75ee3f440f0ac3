"""Translates requests of OpenAI's Responses API to chat requests, and writes their answers."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from torchtitan_rl_ft.task.environments.openai_format import (
    CREATED,
    Answer,
    Json,
    Refusal,
    named_events,
)
from torchtitan_rl_ft.task.environments.protocol import Message

_TRANSLATED = {"input", "instructions", "previous_response_id", "text", "include"}


class Responses:
    """The responses of one episode. A request may name one, or one of its items, by its id."""

    def __init__(self) -> None:
        self._stored: dict[str, list[Json]] = {}

    def as_chat(self, body: Json) -> Json:
        """Raises like `Request.parse`."""
        chat = {name: value for name, value in body.items() if name not in _TRANSLATED}
        chat["messages"] = _messages(self._input(body))
        instructions = body.get("instructions")
        if instructions:
            chat["messages"].insert(0, {"role": "system", "content": instructions})
        chat["tools"] = [_tool(each) for each in body.get("tools") or ()]
        choice = body.get("tool_choice")
        if isinstance(choice, dict) and choice["type"] == "allowed_tools":
            allowed = choice | {"tools": [_tool(each) for each in choice["tools"]]}
            chat["tool_choice"] = {"allowed_tools": allowed}
        elif isinstance(choice, dict):
            chat["tool_choice"] = _tool(choice)
        text = dict(body.get("text") or {})
        form = text.pop("format", None)
        if form:
            chat["response_format"] = {"type": form["type"], "json_schema": form}
        chat["logprobs"] = "message.output_text.logprobs" in (body.get("include") or ())
        return text | chat

    def write(self, body: Json, answer: Answer) -> str:
        """The answer to `body`. A stream has one delta for each item."""
        cut, name = answer.finish_reason == "length", f"resp_{answer.id}"
        status = "incomplete" if cut else "completed"
        output = [item | {"status": status} for item in _output(answer)]
        self._stored[name] = [*self._input(body), *output]
        self._stored.update({item["id"]: [item] for item in output})
        response = {
            "id": name,
            "object": "response",
            "created_at": CREATED,
            "model": answer.model,
            "status": status,
            "error": None,
            "incomplete_details": {"reason": "max_output_tokens"} if cut else None,
            "output": output,
            "tools": body.get("tools") or [],
            "tool_choice": body.get("tool_choice") or "auto",
            "parallel_tool_calls": body.get("parallel_tool_calls") is not False,
            "text": body.get("text") or {"format": {"type": "text"}},
            **{key: body.get(key) for key in ("instructions", "previous_response_id", "metadata")},
            "usage": {
                "input_tokens": answer.prompt_tokens,
                "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
                "output_tokens": answer.completion_tokens,
                "output_tokens_details": {"reasoning_tokens": 0},
                "total_tokens": answer.total_tokens,
            },
        }
        if not body.get("stream"):
            return json.dumps(response)
        return named_events(
            {"type": f"response.{kind}", "sequence_number": number, **fields}
            for number, (kind, fields) in enumerate(_events(response))
        )

    def _input(self, body: Json) -> list[Json]:
        """All items of the conversation."""
        previous, sent = body.get("previous_response_id"), body.get("input")
        items = list(self._recall(previous)) if previous else []
        for item in [{"role": "user", "content": sent}] if isinstance(sent, str) else sent or ():
            items += self._recall(item["id"]) if item.get("type") == "item_reference" else [item]
        return items

    def _recall(self, name: str) -> list[Json]:
        if name not in self._stored:
            reason = f"this episode has no {name!r}; keep no conversation between episodes"
            raise Refusal("previous_response_not_found", reason)
        return self._stored[name]


def _tool(sent: Json) -> Json:
    function = {
        k: sent[k] for k in ("name", "description", "parameters") if sent.get(k) is not None
    }
    return {"type": sent["type"], "function": function}


def _messages(items: list[Json]) -> list[Message]:
    """The reasoning, the text and the calls of a reply are separate items, but one message."""
    messages: list[Message] = []

    def reply(*without: str) -> Message:
        if not messages or messages[-1]["role"] != "assistant" or messages[-1].keys() & without:
            messages.append({"role": "assistant"})
        return messages[-1]

    for item in items:
        kind = item.get("type") or "message"
        if kind == "message" and item["role"] == "assistant":
            reply("content")["content"] = item.get("content")
        elif kind == "message":
            messages.append({"role": item["role"], "content": item.get("content")})
        elif kind == "reasoning":
            texts = [part["text"] for part in item.get("content") or item.get("summary") or ()]
            reply("content", "tool_calls")["reasoning_content"] = "\n".join(texts)
        elif kind == "function_call":
            reply().setdefault("tool_calls", []).append({"id": item["call_id"], "function": item})
        elif kind == "function_call_output":
            result = {"tool_call_id": item["call_id"], "content": item.get("output")}
            messages.append({"role": "tool", **result})
        else:
            reason = (
                f"send messages, function calls and their outputs, not an item of type {kind!r}"
            )
            raise Refusal("unsupported_content", reason)
    return messages


def _output(answer: Answer) -> Iterator[Json]:
    text, calls, name = answer.message["content"] or "", answer.calls(), answer.id
    thought = answer.message.get("reasoning_content")
    if thought:
        part: Json = {"type": "reasoning_text", "text": thought}
        yield {"type": "reasoning", "id": f"rs_{name}", "summary": [], "content": [part]}
    if text or not calls:
        part = {"type": "output_text", "text": text, "annotations": [], "logprobs": []}
        yield {"type": "message", "id": f"msg_{name}", "role": "assistant", "content": [part]}
    for call_id, function in calls:
        yield {"type": "function_call", "id": f"fc_{call_id}", "call_id": call_id, **function}


def _events(response: Json) -> Iterator[tuple[str, dict[str, Any]]]:
    begun = {"status": "in_progress"}
    empty = response | begun | {"output": [], "usage": None, "incomplete_details": None}
    yield "created", {"response": empty}
    yield "in_progress", {"response": empty}
    for index, item in enumerate(response["output"]):
        place: Json = {"output_index": index}
        at = place | {"item_id": item["id"]}
        if item["type"] == "function_call":
            text = item["arguments"]
            yield "output_item.added", place | {"item": item | begun | {"arguments": ""}}
            yield "function_call_arguments.delta", at | {"delta": text}
            yield "function_call_arguments.done", at | {"name": item["name"], "arguments": text}
        else:
            part, at = item["content"][0], at | {"content_index": 0}
            yield "output_item.added", place | {"item": item | begun | {"content": []}}
            yield "content_part.added", at | {"part": part | {"text": ""}}
            yield f"{part['type']}.delta", at | {"delta": part["text"], "logprobs": []}
            yield f"{part['type']}.done", at | {"text": part["text"], "logprobs": []}
            yield "content_part.done", at | {"part": part}
        yield "output_item.done", place | {"item": item}
    yield response["status"], {"response": response}
