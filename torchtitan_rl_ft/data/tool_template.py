"""Probes what a chat template does with tools, and writes as text what it would drop."""

from __future__ import annotations

import json
import re
import secrets
from typing import Any

from torchtitan_rl_ft.data.chat_template import ChatTemplate
from torchtitan_rl_ft.data.messages import Messages
from torchtitan_rl_ft.data.rendering import SYSTEM_ROLES
from torchtitan_rl_ft.data.tool_calls import CALL, END_CALL, CallForm, new_call, parse_reply, tagged

TOOL_ROLES = ("tool", "ipython")
ROLES = (*SYSTEM_ROLES, "user", "assistant", *TOOL_ROLES)

_SYSTEM, _QUESTION, _REPLY, _RESULT, _NAME = (f"m{secrets.token_hex(8)}" for _ in range(5))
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
_HOW_TO_CALL = f'To call a tool, write:\n{CALL}\n{{"name": ..., "arguments": {{...}}}}\n{END_CALL}'
_TAG = re.compile(r"<<?/?[\w|｜▁]+>>?|\[/?[A-Z_]+\]")


class ToolTemplate:
    """A chat template with its arguments and an environment's tools.

    Attributes:
        form: How the model writes a call.
        defect: Why tools and calls are written as text. Empty if the template writes them.
    """

    def __init__(
        self, chat: ChatTemplate, arguments: dict[str, Any], tools: list[dict[str, Any]]
    ) -> None:
        self._chat, self._arguments, self._tools = chat, arguments, tools
        self.form, self.defect = self._probe()
        if tools:
            self._arguments = arguments | {"tools": None if self.defect else tools}
        self._has_system = _SYSTEM in self._try([{"role": "system", "content": _SYSTEM}, _ASKED])
        self._later_roles = {role for role in ROLES if self._shows(role)}

    def prompt(self, messages: Messages) -> str:
        """Raises ValueError."""
        first, *rest = messages
        if self.defect and self._tools:
            schemas = "\n".join(json.dumps(tool, ensure_ascii=False) for tool in self._tools)
            text = f"Tools:\n{schemas}\n\n{_HOW_TO_CALL}"
            if first["role"] not in SYSTEM_ROLES:
                first, rest = {"role": "system", "content": ""}, messages
            first = first | {"content": _join("\n\n", first["content"], text)}
        if first["role"] in SYSTEM_ROLES and self._has_system:
            role = first["role"] if first["role"] in self._later_roles else "system"
            return self._render([first | {"role": role}], rest, self._arguments)
        return self._render([], [first, *rest], self._arguments)

    def after_reply(self, observations: Messages) -> str:
        """The text between a reply and the next one. Raises ValueError."""
        text = self._render([_ASKED, _REPLIED], observations, self._arguments | _NEW_TURN)
        if _REPLY not in text:
            raise ValueError("the model's chat template drops assistant messages")
        return text.rpartition(_REPLY)[2]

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
        if with_tools:
            chat = self._adapt([_ASKED, _CALLED, _ANSWERED])
            text += self._try([*system, *chat], tools=None if self.defect else [_PROBE_TOOL])
        return set(_TAG.findall(text))

    def _probe(self) -> tuple[CallForm, str]:
        if not self._chat.variables(self._arguments):
            return "tagged", "no chat template is in use"
        asked = self._try([_ASKED], tools=[_PROBE_TOOL])
        if _NAME not in asked:
            return "tagged", "the model's chat template drops tools"
        if not self._shows("tool", tools=[_PROBE_TOOL]):
            return "tagged", "the model's chat template drops tool results"
        called = self._try([_ASKED, _CALLED, _ANSWERED], tools=[_PROBE_TOOL])
        replies: dict[CallForm, str] = {
            "tagged": called.rpartition(_QUESTION)[2].partition(_RESULT)[0],
            "bare": called.removeprefix(asked).partition(_RESULT)[0],
        }
        for form, reply in replies.items():
            if _PROBE_CALL in parse_reply(reply, form, [_NAME], 2).get("tool_calls", ()):
                return form, ""
        return "tagged", "the model's chat template writes no tool calls in Qwen's or Llama's JSON"

    def _shows(self, role: str, **arguments: Any) -> bool:
        text = self._try([_ASKED, _REPLIED, _ANSWERED | {"role": role}], **arguments)
        return _RESULT in text.partition(_REPLY)[2]

    def _adapt(self, messages: Messages) -> Messages:
        adapted = []
        for message in map(dict, messages):
            if self.defect and (calls := message.pop("tool_calls", None)):
                message["content"] = _join("\n", message["content"], *map(tagged, calls))
            if message["role"] not in ("assistant", *self._later_roles):
                if message["role"] in TOOL_ROLES:
                    message["content"] = f"<tool_response>\n{message['content']}\n</tool_response>"
                message["role"] = "user"
            adapted.append(message)
        return adapted

    def _render(self, start: Messages, messages: Messages, arguments: dict[str, Any]) -> str:
        messages = self._adapt(messages)
        try:
            return self._chat.render([*start, *messages], arguments)
        except ValueError:  # some templates require that the roles alternate
            return self._chat.render([*start, *_merge_user_turns(messages)], arguments)

    def _try(self, messages: Messages, **arguments: Any) -> str:
        return self._chat.try_render(messages, self._arguments | _NEW_TURN | arguments) or ""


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
