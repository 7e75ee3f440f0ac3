"""Reads, compares and answers requests of OpenAI's Chat Completions API."""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.task.environments.asking import Unsupported
from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.protocol import Message, Tool, warn

Json = dict[str, Any]

MODEL = "policy"
CREATED = 1_700_000_000
"""The time of every answer. An agent may print an answer into a prompt, which must replay."""

_READ = {"messages", "tools", "tool_choice", "parallel_tool_calls", "stop", "response_format"}
_READ |= {"stream", "stream_options"}
_LABELS = {"model", "user", "metadata", "store", "prompt_cache_key", "safety_identifier"}
_LABELS |= {"prompt_cache_retention", "service_tier"}
_NEUTRAL = {
    "n": 1,
    "logprobs": False,
    "top_logprobs": 0,
    "modalities": ["text"],
    "frequency_penalty": 0,
    "presence_penalty": 0,
    "background": False,
    "truncation": "disabled",
}
# The answer would lack what these ask for.
_REFUSED = {"n", "logprobs", "top_logprobs", "modalities", "audio", "functions", "function_call"}
_REFUSED |= {"web_search_options", "background", "conversation", "prompt"}
# Frameworks send these unasked. The job's keys decide, as the loss depends on how it samples.
_SAMPLING = {"temperature", "top_p", "top_k", "seed"}
_SAMPLING |= {"max_tokens", "max_completion_tokens", "max_output_tokens"}
_TEXT_PARTS = {"text": "text", "input_text": "text", "output_text": "text", "refusal": "refusal"}
_MEDIA_PARTS = ("image", "image_url", "input_image", "audio", "input_audio", "file", "input_file")
_MEDIA_PARTS += ("audio_url", "video", "video_url")


class Refusal(Unsupported):
    """A request that cannot be part of the episode."""

    def __init__(self, code: str, reason: str, status: int = 400) -> None:
        super().__init__(f"{code}: {reason}")
        self.code, self.status = code, status

    def body(self) -> Json:
        error = {"message": str(self), "type": "invalid_request_error", "param": None}
        return {"error": error | {"code": self.code}}


def context_full(tokens: int) -> Refusal:
    """Some frameworks recognize this error by its code, and others by OpenAI's wording."""
    return Refusal(
        "context_length_exceeded",
        f"This model's maximum context length is {tokens} tokens. However, your messages resulted "
        "in more tokens. Please reduce the length of the messages. (The training episode has "
        "reached a limit, so no further request is answered.)",
    )


@dataclass(frozen=True)
class Request:
    """What the model is asked, through either API."""

    messages: list[Message]
    tools: list[Tool]
    """Those that the model sees, and can call."""

    tool_choice: Any
    parallel_calls: bool
    stop: list[str]
    format: str
    """The instruction that stands for `response_format`, or nothing."""

    meaning: list[list[str]] = field(compare=False, repr=False)

    @classmethod
    def parse(cls, body: Json) -> Request:
        """Raises Refusal, or whatever reading a malformed body raises."""
        _check_parameters(body)
        # An agent that trims its history may have nothing left after a long reply.
        sent = body["messages"] or [{"role": "user"}]
        messages = _order_results([_message(each) for each in sent])
        tools, choice = _offered(body.get("tools") or [], body.get("tool_choice") or "auto")
        stop = body.get("stop") or []
        stop = [stop] if isinstance(stop, str) else stop
        if not isinstance(stop, list) or not all(isinstance(each, str) for each in stop):
            raise TypeError("stop must be a string or a list of strings")
        return cls(
            messages,
            tools,
            choice,
            parallel_calls=body.get("parallel_tool_calls") is not False,
            stop=[each for each in stop if each],
            format=_instruction(body.get("response_format") or {"type": "text"}),
            meaning=[_meaning(each) for each in messages],
        )

    def prompt(self) -> list[Message]:
        """The messages that open a row."""
        if not self.format:
            return list(self.messages)
        first, *rest = self.messages
        if first["role"] != "system":
            return [{"role": "system", "content": self.format}, first, *rest]
        return [first | {"content": f"{first['content']}\n\n{self.format}"}, *rest]

    def after(self, previous: Request, reply: Message, mask: Mask) -> list[Message] | None:
        """The messages that follow `previous` and its reply. None if this is no continuation."""
        at = len(previous.messages)
        news = self.messages[at + 1 :]
        continues = (
            self.meaning[at : at + 1] == [_meaning(reply)]
            and all(each["role"] != "assistant" for each in news)
            and mask(self._shown(at)) == mask(previous._shown(at))
        )
        return news if continues else None

    def digest(self, mask: Mask) -> str:
        """The same for requests that differ only in what `mask` removes."""
        whole = [mask(self._shown(None)), self.tool_choice, self.parallel_calls, self.stop]
        return hashlib.sha256(json.dumps(whole, sort_keys=True).encode()).hexdigest()[:16]

    def _shown(self, messages: int | None) -> list[Any]:
        return [self.meaning[:messages], _by_name(self.tools), self.format]


@dataclass(frozen=True)
class Answer:
    """The reply to a request, through either API."""

    message: Message
    finish_reason: str
    id: str
    """Unique in the episode, and the same in a replay."""

    prompt_tokens: int = 0
    completion_tokens: int = 0

    @property
    def total_tokens(self) -> int:
        return self.prompt_tokens + self.completion_tokens

    def calls(self) -> list[tuple[str, Json]]:
        """The id and the function of each call, with the arguments as text."""
        return [
            (call["id"], call["function"] | {"arguments": _dumps(call["function"]["arguments"])})
            for call in self.message.get("tool_calls", ())
        ]


def loads(text: str | bytes) -> Any:
    """Replaces half a surrogate pair, which the model can write as an escape in JSON."""
    return json.loads(_dumps(json.loads(text, strict=False)).encode(errors="replace"))


def _dumps(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def _check_parameters(body: Json) -> None:
    for name, value in body.items():
        if name in _READ | _LABELS | _SAMPLING or value in (None, [], {}, _NEUTRAL.get(name)):
            continue
        if name in _REFUSED:
            reason = "the endpoint answers the messages of a request with one reply of text and"
            raise Refusal("unsupported_parameter", f"{reason} tool calls; remove {name}")
        warn(f"the agent's request parameter {name} has no effect: remove it")


def _offered(tools: list[Tool], choice: Any) -> tuple[list[Tool], Any]:
    """The tools that `tool_choice` leaves, and that choice. SGLang's server shows the same ones."""
    for tool in tools:
        if tool.get("type", "function") != "function":
            reason = f"there are no hosted or custom tools: replace {tool['type']!r} by a function"
            raise Refusal("unsupported_tool", reason)
    known = _by_name(tools)
    if isinstance(choice, dict):
        allowed = choice.get("allowed_tools") or {"tools": [choice], "mode": choice}
        names, choice = _by_name(allowed["tools"]), allowed["mode"]
        if unknown := sorted(names.keys() - known.keys()):
            raise ValueError(f"tool_choice names {unknown[0]!r}, which is not among the tools")
        tools = [known[name] for name in names]
    elif choice not in ("auto", "none", "required"):
        raise ValueError(f"unknown tool_choice {choice!r}")
    return (tools, choice) if tools and choice != "none" else ([], "auto")


def _instruction(response_format: Json) -> str:
    """Constrained decoding would sample from another distribution than the one that is trained."""
    kind, start = response_format["type"], "Write your final answer as one JSON object, with no"
    if kind == "text":
        return ""
    if kind not in ("json_object", "json_schema"):
        raise ValueError(f"unknown response_format {kind!r}")
    spec = response_format[kind] if kind == "json_schema" else response_format
    lines = [f"{start} other text.", spec.get("description")]
    if spec.get("schema"):
        lines += ["It must match this JSON schema:", _dumps(spec["schema"])]
    return "\n".join(filter(None, lines))


def _by_name(tools: list[Tool]) -> dict[str, Tool]:
    return {tool["function"]["name"]: tool for tool in tools}


def _message(sent: Json) -> Message:
    role = "system" if sent["role"] == "developer" else sent["role"]
    if role not in ("system", "user", "assistant", "tool"):
        raise ValueError(f"unknown role {role!r}")
    message: Message = {"role": role, "content": _text(sent.get("content"))}
    for key in ("name", "tool_call_id", "reasoning_content"):
        if sent.get(key):
            message[key] = str(sent[key])
    if sent.get("error") is True:
        message["error"] = True
    for call in sent.get("tool_calls") or ():
        name, arguments = call["function"].get("name"), call["function"].get("arguments")
        function = {"name": str(name or ""), "arguments": _arguments(arguments or {})}
        calls = message.setdefault("tool_calls", [])
        calls.append({"id": str(call.get("id")), "type": "function", "function": function})
    return message


def _arguments(sent: Any) -> Json:
    """An agent that finds calls in the model's text may send anything. Templates need an object."""
    if isinstance(sent, str):
        with contextlib.suppress(ValueError, RecursionError):
            if isinstance(value := loads(sent), dict):
                return value
    return sent if isinstance(sent, dict) else {"arguments": sent}


def _text(content: Any) -> str:
    """Any other value than text is printed, because an agent may have read it from a reply."""
    if content is None or isinstance(content, str):
        return content or ""
    if not isinstance(parts := content, list):
        return _dumps(content)
    kinds = [str(part.get("type")) if isinstance(part, dict) else "" for part in parts]
    if media := [kind for kind in kinds if kind in _MEDIA_PARTS]:
        raise Refusal("unsupported_content", f"send text, not a part of type {media[0]!r}")
    if parts and not _TEXT_PARTS.keys() & kinds:
        return _dumps(content)
    return "\n".join(
        _text(part.get(_TEXT_PARTS[kind]) if kind in _TEXT_PARTS else part)
        for part, kind in zip(parts, kinds, strict=True)
    )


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


def _meaning(message: Message) -> list[str]:
    """What a client must keep when it sends a message again."""
    calls = [call["function"] for call in message.get("tool_calls", ())]
    text = (message["content"] or "").strip()
    return [message["role"], text, json.dumps(calls, sort_keys=True, ensure_ascii=False)]


def named_events(events: Iterable[Json]) -> str:
    """A stream in which each event is named by its type."""
    return "".join(f"event: {each['type']}\ndata: {json.dumps(each)}\n\n" for each in events)


def completion(body: Json, answer: Answer) -> str:
    """The answer to `body`. A stream has one chunk for the reasoning, the text and each call,
    because some clients read only one of these from a chunk."""
    reply, stream, reason = answer.message, body.get("stream"), answer.finish_reason
    message: Message = {"role": "assistant", "content": reply["content"] or ""}
    if reply.get("reasoning_content"):
        message["reasoning_content"] = reply["reasoning_content"]
    for index, (call_id, function) in enumerate(answer.calls()):
        call = {"id": call_id, "type": "function", "function": function}
        message.setdefault("tool_calls", []).append(call | ({"index": index} if stream else {}))
    head = {
        "id": f"chatcmpl-{answer.id}",
        "object": "chat.completion.chunk" if stream else "chat.completion",
        "created": CREATED,
        "model": MODEL,
    }

    def part(**choice: Any) -> Json:
        return head | {"choices": [{"index": 0, **choice}] if choice else []}

    if stream:
        deltas: list[Json] = [{"role": "assistant", "content": ""}]
        deltas += [{k: message[k]} for k in ("reasoning_content", "content") if message.get(k)]
        deltas += [{"tool_calls": [call]} for call in message.get("tool_calls", ())]
        parts = [part(delta=delta, finish_reason=None) for delta in deltas]
        parts.append(part(delta={}, finish_reason=reason))
        options = body.get("stream_options")
        if isinstance(options, dict) and options.get("include_usage"):
            parts.append(part())
    else:
        parts = [part(message=message, finish_reason=reason)]
    parts[-1]["usage"] = {  # only once, because clients add up the chunks
        "prompt_tokens": answer.prompt_tokens,
        "completion_tokens": answer.completion_tokens,
        "total_tokens": answer.total_tokens,
    }
    texts = [json.dumps(each) for each in parts]
    return "".join(f"data: {text}\n\n" for text in [*texts, "[DONE]"]) if stream else texts[0]
