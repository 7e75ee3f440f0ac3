"""Reads, compares and answers requests of OpenAI's Chat Completions API."""

from __future__ import annotations

import contextlib
import hashlib
import json
import reprlib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.task.environments.asking import Rules, Unsupported
from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.protocol import Message, Tool

Json = dict[str, Any]

MODEL = "policy"
CREATED = 1_700_000_000
"""The time of every answer. An agent may print an answer into a prompt, which must replay."""

_READ = {"messages", "tools", "tool_choice", "parallel_tool_calls", "stop", "response_format"}
_READ |= {"stream", "stream_options"}
_LABELS = {"model", "user", "metadata", "store", "prompt_cache_key", "safety_identifier"}
_LABELS |= {"prompt_cache_retention", "service_tier", "prediction"}
_LABELS |= {"verbosity"}  # the OpenAI Agents SDK sends it unasked, and SGLang's server ignores it
_NEUTRAL = {
    "n": 1,
    "logprobs": False,
    "top_logprobs": 0,
    "modalities": ["text"],
    "frequency_penalty": 0,
    "presence_penalty": 0,
    "repetition_penalty": 1,
    "min_p": 0,
    "background": False,
    "truncation": "disabled",
}
# The answer would lack what these ask for.
_REFUSED = {"n", "logprobs", "top_logprobs", "modalities", "audio", "functions", "function_call"}
_REFUSED |= {"web_search_options", "background", "conversation", "prompt"}
# Frameworks send these unasked. The job's keys decide, as the loss depends on how it samples.
SAMPLING = {"temperature", "top_p", "top_k", "seed"}
_KNOWN = _READ | _LABELS | SAMPLING
_MAX_TOKENS = ("max_completion_tokens", "max_output_tokens", "max_tokens")
_ARGUMENTS = "chat_template_kwargs"
_OWN_ARGUMENTS = {"messages", "tools", "add_generation_prompt", "continue_final_message"}
_TEXT_PARTS = {"text": "text", "input_text": "text", "output_text": "text", "refusal": "refusal"}
_MEDIA_PARTS = ("image", "image_url", "input_image", "audio", "input_audio", "file", "input_file")
_MEDIA_PARTS += ("audio_url", "video", "video_url")
_LENIENT = json.JSONDecoder(strict=False)
_SORTED = json.JSONEncoder(sort_keys=True, ensure_ascii=False)


class Refusal(Unsupported):
    """A request that cannot be part of the episode."""

    def __init__(self, code: str, reason: str, status: int = 400) -> None:
        super().__init__(f"{code}: {reason}")
        self.code, self.status = code, status

    def body(self) -> Json:
        error = {"message": str(self), "type": "invalid_request_error", "param": None}
        return {"error": error | {"code": self.code}}


class ContextFull(Refusal):
    """A request is too long. Unlike other refusals, this does not fail the episode. Some frameworks
    recognize the error by its code, and others by OpenAI's wording."""

    def __init__(self, tokens: int, limit: int) -> None:
        super().__init__(
            "context_length_exceeded",
            f"This model's maximum context length is {limit} tokens. However, your messages "
            f"resulted in {tokens} tokens. Please reduce the length of the messages.",
        )
        self.tokens, self.limit = tokens, limit


def episode_over() -> Refusal:
    """Frameworks take this for a full context, and so do not retry it."""
    return Refusal(
        "context_length_exceeded",
        "This model's maximum context length is used up: the training episode has reached a limit, "
        "so no further request is answered.",
    )


@dataclass(frozen=True)
class Request:
    """What the model is asked, through either API."""

    messages: list[Message]
    """With the results of tools in the order of their calls, and without ids."""

    tools: list[Tool]
    """Those that the model sees, and can call."""

    tool_choice: Any
    parallel_calls: bool
    stop: list[str]
    format: str
    """The instruction that stands for `response_format`, or nothing."""

    parameters: Json
    """The other parameters that ask for something."""

    meaning: list[list[str]] = field(compare=False, repr=False)
    sent: list[Message] = field(compare=False, repr=False)
    """The messages as a server would pass them to the chat template."""

    @classmethod
    def parse(cls, body: Json) -> Request:
        """Raises Refusal, or whatever reading a malformed body raises."""
        parameters = _parameters(body)
        # An agent that trims its history may have nothing left after a long reply.
        sent = [_message(each) for each in body["messages"] or [{"role": "user"}]]
        messages = [_without_ids(each) for each in _order_results(sent)]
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
            parameters=parameters,
            meaning=[_meaning(each) for each in messages],
            sent=sent,
        )

    def under(self, rules: Rules) -> Request:
        """Return the request without the parameters that `rules` ignore. Raises Refusal if another
        one cannot be honored."""
        ignored = rules.ignore_parameters if rules.reads_parameters else self.parameters
        parameters = {name: v for name, v in self.parameters.items() if name not in ignored}
        for name, value in parameters.items():
            if not _is_honored(name, value):
                raise Refusal(
                    "unsupported_parameter",
                    f"the job cannot honor {name} = {reprlib.repr(value)}: remove it from the "
                    "request, or list it in environment.ignore_parameters",
                )
        sent = self.messages if rules.appends else self.sent
        return replace(self, parameters=parameters, sent=sent)

    @property
    def max_tokens(self) -> int:
        """The limit on the reply, or 0 if there is none."""
        values = ((name, self.parameters.get(name, 0)) for name in _MAX_TOKENS)
        return next((int(value) for name, value in values if _is_honored(name, value)), 0)

    @property
    def arguments(self) -> Json:
        """For the chat template."""
        value = self.parameters.get(_ARGUMENTS, {})
        arguments = value if _is_honored(_ARGUMENTS, value) else {}
        if any(_turns_thinking_off(*each) for each in self.parameters.items()):
            return {"enable_thinking": False, "thinking": False} | arguments
        return arguments

    def prompt(self) -> list[Message]:
        """The messages that the chat template gets."""
        if not self.format:
            return list(self.sent)
        first, *rest = self.sent
        if first["role"] != "system":
            return [{"role": "system", "content": self.format}, first, *rest]
        return [first | {"content": f"{first['content']}\n\n{self.format}"}, *rest]

    def after(self, previous: Request, reply: Message, mask: Mask) -> list[Message] | None:
        """The messages that follow `previous` and its reply. None if this is no continuation."""
        at = len(previous.messages)
        news = self.sent[at + 1 :]
        continues = (
            self.meaning[at : at + 1] == [_meaning(reply)]
            and all(each["role"] != "assistant" for each in news)
            and mask(self._shown(at)) == mask(previous._shown(at))
            and self.arguments == previous.arguments
        )
        return news if continues else None

    def has_tools_of(self, previous: Request, mask: Mask) -> bool:
        """Whether a template would write the same tools, for which all orders count."""
        return repr(mask(self.tools)) == repr(mask(previous.tools))

    def kept(self, previous: Request, mask: Mask) -> int:
        """The number of leading messages of `prompt` that `previous` had in exactly this form."""
        count = 0
        for old, new in zip(mask(previous.prompt()), mask(self.prompt()), strict=False):
            # The order of a call's arguments counts too.
            calls = new.get("tool_calls")
            if old != new or (calls and repr(calls) != repr(old["tool_calls"])):
                break
            count += 1
        return count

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
    stop_string: str = ""
    model: str = MODEL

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
    if isinstance(text, bytes):
        text = text.decode(json.detect_encoding(text), "surrogatepass")
    value = _LENIENT.decode(text if text.isascii() else text.encode(errors="replace").decode())
    if "\\ud" in text or "\\uD" in text:
        return json.loads(_dumps(value).encode(errors="replace"))
    return value


def _dumps(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def _parameters(body: Json) -> Json:
    """Return `Request.parameters`. Raises Refusal for one that the answer would lack."""
    found = {}
    for name, value in body.items():
        is_unset = isinstance(value, dict) and all(each is None for each in value.values())
        if name in _KNOWN or is_unset or value in (None, [], _NEUTRAL.get(name)):
            continue
        if name in _REFUSED:
            reason = "the endpoint answers the messages of a request with one reply of text and"
            raise Refusal("unsupported_parameter", f"{reason} tool calls; remove {name}")
        found[name] = value
    return found


def _turns_thinking_off(name: str, value: Any) -> bool:
    """Whether the parameter is the reasoning effort "none", in the form of either API."""
    if name == "reasoning" and isinstance(value, dict):
        return {key: each for key, each in value.items() if each is not None} == {"effort": "none"}
    return (name, value) == ("reasoning_effort", "none")


def _is_honored(name: str, value: Any) -> bool:
    if _turns_thinking_off(name, value):
        return True
    if name == _ARGUMENTS:
        return isinstance(value, dict) and not value.keys() & _OWN_ARGUMENTS
    return name in _MAX_TOKENS and type(value) in (int, float) and value >= 1 and not value % 1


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
        unknown = sorted(names.keys() - known.keys())
        if unknown:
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
        own = {"id": str(call["id"])} if call.get("id") else {}
        calls.append(own | {"type": "function", "function": function})
    return message


def _arguments(sent: Any) -> Json:
    """An agent that finds calls in the model's text may send anything. Templates need an object."""
    if isinstance(sent, str):
        with contextlib.suppress(ValueError, RecursionError):
            value = loads(sent)
            if isinstance(value, dict):
                return value
    return sent if isinstance(sent, dict) else {"arguments": sent}


def _text(content: Any) -> str:
    """Any other value than text is printed, because an agent may have read it from a reply."""
    if content is None or isinstance(content, str):
        return content or ""
    if not isinstance(content, list):
        return _dumps(content)
    kinds = [str(part.get("type")) if isinstance(part, dict) else "" for part in content]
    media = [kind for kind in kinds if kind in _MEDIA_PARTS]
    if media:
        raise Refusal("unsupported_content", f"send text, not a part of type {media[0]!r}")
    if content and not _TEXT_PARTS.keys() & kinds:
        return _dumps(content)
    return "\n".join(
        _text(part.get(_TEXT_PARTS[kind]) if kind in _TEXT_PARTS else part)
        for part, kind in zip(content, kinds, strict=True)
    )


def _order_results(messages: list[Message]) -> list[Message]:
    """Names the tool results, and returns a list in which they are sorted like their calls."""
    messages = list(messages)
    for start, message in enumerate(messages, 1):
        calls = message.get("tool_calls")
        if not calls:
            continue
        places = {call.get("id"): place for place, call in enumerate(calls)}
        results = messages[start : start + len(calls)]
        if len(places) == len(calls) and all(m.get("tool_call_id", "") in places for m in results):
            results.sort(key=lambda result: places[result["tool_call_id"]])
            messages[start : start + len(calls)] = results
            for result in results:
                result["name"] = calls[places[result["tool_call_id"]]]["function"]["name"]
    return messages


def _without_ids(message: Message) -> Message:
    """A client may invent other ids in each request or replay."""
    message = message.copy()
    message.pop("tool_call_id", None)
    calls = message.get("tool_calls")
    if calls:
        message["tool_calls"] = [{"type": "function", "function": c["function"]} for c in calls]
    return message


def _meaning(message: Message) -> list[str]:
    """What a client must keep when it sends a message again."""
    calls = [call["function"] for call in message.get("tool_calls", ())]
    text = (message["content"] or "").strip()
    return [message["role"], text, _SORTED.encode(calls) if calls else "[]"]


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
        "model": answer.model,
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
