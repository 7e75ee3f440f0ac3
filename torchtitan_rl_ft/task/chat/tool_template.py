"""Probes what a chat template does with tools, and writes as text what it would drop."""

from __future__ import annotations

import itertools
import json
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from torchtitan_rl_ft.task.chat.call_messages import TOOL_ROLES, Passing, shaped
from torchtitan_rl_ft.task.chat.call_tokens import CALL_TOKENS, CallTokens, TokenForm
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.tool_calls import (
    CALL,
    END_CALL,
    Call,
    CallForm,
    is_mistral_id,
    new_call,
    parse_reply,
    tagged,
)
from torchtitan_rl_ft.task.data.messages import Messages
from torchtitan_rl_ft.task.data.rendering import SYSTEM_ROLES

ROLES = (*SYSTEM_ROLES, "user", "assistant", *TOOL_ROLES)

_SYSTEM, _QUESTION, _REPLY, _RESULT, _NAME, _CALLEE = (f"m{secrets.token_hex(8)}" for _ in range(6))
_ASKED = {"role": "user", "content": _QUESTION}
_REPLIED = {"role": "assistant", "content": _REPLY}
_ANSWERED = {"role": "tool", "name": _NAME, "content": _RESULT}
_PROBE_CALL = new_call(_NAME, {"x": "y"})
_CALLED = {"role": "assistant", "content": "", "tool_calls": [_PROBE_CALL]}
_PARAMETERS = {"type": "object", "properties": {"x": {"type": "string", "description": "x"}}}
_PROBE_TOOL = {
    "type": "function",
    "function": {"name": _NAME, "description": "x", "parameters": _PARAMETERS},
}
_NEW_TURN = {"add_generation_prompt": True, "continue_final_message": False}
_EXAMPLE = f'{CALL}\n{{"name": ..., "arguments": {{...}}}}\n{END_CALL}'
_DROPS_TOOLS = "the model's chat template drops tools"
_TAG = re.compile(r"<<?/?[\w|｜▁]+>>?|\[/?[A-Z_]+\]")


class ToolTemplate:
    """A chat template with its arguments and an environment's tools.

    Attributes:
        form: How the model writes a call.
        tokens: The spelling of that form, if the family has tokens of its own for it.
        defect: Why tools are written as text, and without `tokens` also calls. Empty if the
            template writes them.
        is_unreadable: The model has tokens for calls and its template lists tools, but no form
            reads its calls.
        is_mistral: The template needs call ids, and refuses many orders of messages.
    """

    def __init__(
        self,
        chat: ChatTemplate,
        arguments: dict[str, Any],
        tools: list[dict[str, Any]],
        token_forms: Sequence[TokenForm],
    ) -> None:
        """`token_forms` are those for which the model has the tokens."""
        self._chat, self._arguments, self._tools = chat, arguments, tools
        self.is_mistral = False
        self._shape = self._probe_tokens(token_forms)
        self.tokens: CallTokens | None = CALL_TOKENS[self._shape[0]] if self._shape else None
        self.form, self.defect = self._probe()
        self.is_unreadable = bool(token_forms and self.defect and self._lists_tools())
        self.is_mistral = self.form.endswith("mistral")
        if tools:
            self._arguments = arguments | {"tools": None if self.defect else tools}
        self._has_system = _SYSTEM in self._try([{"role": "system", "content": _SYSTEM}, _ASKED])
        self._later_roles = {role for role in ROLES if self._shows(role)}
        if self.tokens and self.form != "gemma":  # the probe's result was a message of its own
            self._later_roles.add("tool")

    def prompt(self, messages: Messages, *, new_turn: bool = False, served: bool = False) -> str:
        """The reply continues a last assistant's message unless `new_turn`. With `served`, a
        template of Mistral writes any messages that it accepts. Raises ValueError."""
        new_turn = new_turn or bool(self.tokens and messages[-1]["role"] in TOOL_ROLES)
        arguments = self._arguments | (_NEW_TURN if new_turn else {})
        if not self.is_mistral:
            return self._prompt(messages, arguments)
        messages = _with_ids(messages)
        roles = [m["role"] for m in messages]
        if served or roles[-1] == "user" or (roles[-1] == "assistant" and not new_turn):
            with suppress(ValueError):
                return self._prompt(messages, arguments)
        # Some of these templates would also drop the system message.
        asked = max(1, roles.index("assistant")) if "assistant" in roles else len(roles)
        return self._prompt(messages[:asked], arguments) + self._one_by_one(messages[asked:])

    def _prompt(self, messages: Messages, arguments: dict[str, Any]) -> str:
        first, *rest = messages
        if self.defect and self._tools:
            schemas = "\n".join(json.dumps(tool, ensure_ascii=False) for tool in self._tools)
            example = self.tokens.example if self.tokens else _EXAMPLE
            text = f"Tools:\n{schemas}\n\nTo call a tool, write:\n{example}"
            if first["role"] not in SYSTEM_ROLES:
                first, rest = {"role": "system", "content": ""}, messages
            first = first | {"content": _join("\n\n", first["content"], text)}
        if first["role"] in SYSTEM_ROLES and self._has_system:
            role = first["role"] if first["role"] in self._later_roles else "system"
            return self._render([first | {"role": role}], rest, arguments)
        return self._render([], [first, *rest], arguments)

    def after_reply(self, observations: Messages, calls: Sequence[Call] = ()) -> str:
        """The text between a reply with these calls and the next one. Raises ValueError."""
        if self.is_mistral:
            _, *observations = _with_ids([_CALLED | {"tool_calls": calls}, *observations])
            return self.closing() + self._one_by_one(observations)
        if self.tokens and observations and observations[0]["role"] in TOOL_ROLES:
            return self._after_calls(observations, calls, self.tokens)
        text = self._render([_ASKED, _REPLIED], observations, self._arguments | _NEW_TURN)
        if _REPLY not in text:
            raise ValueError("the model's chat template drops assistant messages")
        return text.rpartition(_REPLY)[2]

    def _after_calls(self, results: Messages, calls: Sequence[Call], tokens: CallTokens) -> str:
        """These templates need the calls to write their results."""
        calls = calls or [new_call(results[0].get("name", ""), {})]
        marked = [call | new_call(call["function"]["name"], {"x": _REPLY}) for call in calls]
        called = _CALLED | {"tool_calls": marked}
        text = self._render([_ASKED], [called, *results], self._arguments | _NEW_TURN)
        return text.rpartition(_REPLY)[2].partition(tokens.last)[2]

    def closing(self) -> str:
        """The text that ends a reply."""
        return self._try([_ASKED, _REPLIED], add_generation_prompt=False).rpartition(_REPLY)[2]

    def opening(self) -> str:
        """The text between a question and its reply."""
        return self._try([_ASKED]).rpartition(_QUESTION)[2]

    def tags(self, with_tools: bool) -> set[str]:
        """The markup around messages, and optionally around calls and their results."""
        system = [{"role": "system", "content": _SYSTEM}] * self._has_system
        text = self._try([*system, _ASKED, _REPLIED, _ASKED], tools=None)
        if with_tools and self.form == "xml":  # its inner tags, such as <name>, are common in files
            text += CALL + END_CALL + self._try([_ASKED, _REPLIED, _ANSWERED], tools=None)
        elif with_tools:
            chat = self._adapt([_ASKED, _CALLED, _ANSWERED])
            text += self._try([*system, *chat], tools=None if self.defect else [_PROBE_TOOL])
        return set(_TAG.findall(text))

    def _probe_tokens(self, forms: Sequence[TokenForm]) -> tuple[TokenForm, Passing] | None:
        """The form that the template writes, and how it takes calls."""
        passings: tuple[Passing, ...] = ("objects", "json", "content")
        in_use = self._chat.variables(self._arguments)
        for passing, form in itertools.product(passings, forms if in_use else ()):
            if passing != "content":
                probe = shaped([_ASKED, _CALLED, _ANSWERED], form, passing)
            elif form == "deepseek v3":  # its first template drops calls unless the content is None
                probe = shaped([_ASKED, _CALLED | {"content": None}, _ANSWERED], form, "json")
            else:
                continue
            called = self._try(probe, tools=[_PROBE_TOOL])
            is_closed = (
                passing == "content" or CALL_TOKENS[form].last in called.split(_QUESTION)[-1]
            )
            if is_closed and _RESULT in called and _form_of(called, "", form):
                return form, passing
        return None

    def _lists_tools(self) -> bool:
        return _NAME in self._try([_ASKED], tools=[_PROBE_TOOL])

    def _probe(self) -> tuple[CallForm, str]:
        if self._shape:
            return self._shape[0], "" if self._lists_tools() else _DROPS_TOOLS
        if not self._chat.variables(self._arguments):
            return "tagged", "no chat template is in use"
        asked = self._try([_ASKED], tools=[_PROBE_TOOL])
        if _NAME not in asked:
            return "tagged", _DROPS_TOOLS
        called = self._try(_with_ids([_ASKED, _CALLED, _ANSWERED]), tools=[_PROBE_TOOL])
        if _RESULT in called and (form := _form_of(called, asked, "mistral", "loose mistral")):
            return form, ""
        if not self._shows("tool", tools=[_PROBE_TOOL]):
            return "tagged", "the model's chat template drops tool results"
        called = self._try([_ASKED, _CALLED, _ANSWERED], tools=[_PROBE_TOOL])
        form = _form_of(called, asked, "tagged", "xml", "bare")
        if form:
            return form, ""
        return (
            "tagged",
            "the model's chat template writes no tool calls as Qwen, Llama or Mistral do",
        )

    def _one_by_one(self, messages: Messages) -> str:
        """Mistral's turns in any order, without listing the tools again. Raises ValueError."""
        arguments, text = self._arguments | _NEW_TURN | {"tools": None}, ""
        opening, closing = self.opening(), self.closing()
        for message in _merge_user_turns(self._adapt(messages)):
            if message["role"] != "assistant":
                turns = self._chat.render([_ASKED, _REPLIED, message], arguments)
                text += turns.rpartition(_REPLY)[2].removeprefix(closing)
            elif "tool_calls" in message:
                turns = self._chat.render([_ASKED, message | {"content": ""}], arguments)
                text += message["content"] + turns.rpartition(_QUESTION)[2].removeprefix(opening)
            else:
                turn = self._try([_ASKED, _REPLIED]).rpartition(_QUESTION)[2]
                text += turn.removeprefix(opening).replace(_REPLY, message["content"])
        return text

    def _shows(self, role: str, **arguments: Any) -> bool:
        text = self._try([_ASKED, _REPLIED, _ANSWERED | {"role": role}], **arguments)
        return _RESULT in text.partition(_REPLY)[2]

    def _adapt(self, messages: Messages) -> Messages:
        adapted = []
        as_text = self.defect and not self.tokens
        for message in shaped(messages, *self._shape) if self._shape else map(dict, messages):
            if as_text and (calls := message.pop("tool_calls", None)):
                message["content"] = _join("\n", message["content"], *map(tagged, calls))
            if message["role"] not in ("assistant", *self._later_roles):
                if message["role"] in TOOL_ROLES:
                    message["content"] = f"<tool_response>\n{message['content']}\n</tool_response>"
                message["role"] = "user"
            adapted.append(message)
        return adapted

    def _render(self, start: Messages, messages: Messages, arguments: dict[str, Any]) -> str:
        # Data that already has `tool_responses` is in Gemma's own format, where text follows them.
        is_native = any(message.get("tool_responses") for message in messages)
        messages = self._adapt(messages)
        if not is_native and any(message.get("tool_responses") for message in messages):
            return self._with_text_before_calls([*start, *messages], arguments)
        try:
            return self._chat.render([*start, *messages], arguments)
        except ValueError:  # some templates require that the roles alternate
            return self._chat.render([*start, *_merge_user_turns(messages)], arguments)

    def _with_text_before_calls(self, messages: Messages, arguments: dict[str, Any]) -> str:
        """Gemma 4's template would write a message's text after its results, and close the turn
        that the next reply must continue. The model writes that text before its calls. Turns
        before the last user's message stay as the template writes them."""
        asked = max((n for n, m in enumerate(messages) if m["role"] == "user"), default=-1)
        shown, moved = messages[: asked + 1], []
        for message in messages[asked + 1 :]:
            if message.get("tool_responses"):
                first, *others = message["tool_calls"]
                moved.append((message["content"].strip(), first["function"]["name"]))
                marked = first | {"function": first["function"] | {"name": _CALLEE}}
                message = message | {"content": "", "tool_calls": [marked, *others]}
            shown.append(message)
        *pieces, end = self._chat.render(shown, arguments).split(_CALLEE)
        text = ""
        for piece, (content, name) in zip(pieces, moved, strict=True):
            before, token, prefix = piece.rpartition(CALL_TOKENS["gemma"].start)
            text += before + content + token + prefix + name
        return text + end

    def _try(self, messages: Messages, **arguments: Any) -> str:
        messages = _with_ids(messages) if self.is_mistral else messages
        return self._chat.try_render(messages, self._arguments | _NEW_TURN | arguments) or ""


def _form_of(called: str, asked: str, *forms: CallForm) -> CallForm | None:
    """The first form that reads the probe's call in the dialogue `called`."""
    for form in forms:
        reply = called.removeprefix(asked) if form == "bare" else called.rpartition(_QUESTION)[2]
        for call in parse_reply(reply.partition(_RESULT)[0], form, [_NAME], 2).get(
            "tool_calls", ()
        ):
            # The template's own text around a bare call is no mistake.
            if call["function"] == _PROBE_CALL["function"]:
                return form
    return None


def _with_ids(messages: Messages) -> Messages:
    """Gives calls and their results Mistral's ids. A call keeps one that has that form. A result
    belongs to the call that it names, or else to the first one without a result."""
    fresh = (f"call{n:05}" for n in itertools.count(1))
    unanswered: list[tuple[Any, str]] = []  # the given id and the shown one
    messages = list(map(dict, messages))
    for message in messages:
        calls = message.get("tool_calls")
        if calls:
            ids = [c["id"] if is_mistral_id(c.get("id")) else next(fresh) for c in calls]
            unanswered = [(c.get("id"), shown) for c, shown in zip(calls, ids, strict=True)]
            message["tool_calls"] = [c | {"id": i} for c, i in zip(calls, ids, strict=True)]
        elif message["role"] in TOOL_ROLES:
            named = message.get("tool_call_id", "")
            place = next((n for n, (given, _) in enumerate(unanswered) if given == named), 0)
            message["tool_call_id"] = unanswered.pop(place)[1] if unanswered else next(fresh)
    return messages


def _merge_user_turns(messages: Messages) -> Messages:
    merged: Messages = []
    for message in messages:
        if merged and merged[-1]["role"] == message["role"] == "user":
            content = _join("\n\n", merged[-1]["content"], message["content"])
            merged[-1] = message | {"content": content}
        else:
            merged.append(message)
    return merged


def _join(separator: str, *texts: str) -> str:
    return separator.join(filter(None, texts))
