"""The families that write a tool call between tokens of their own."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

TokenForm = Literal["glm 4.5", "glm 4.7", "gemma", "deepseek v3", "deepseek v3.1", "kimi"]

RESULT_TOKENS: dict[str, TokenForm] = {"<|observation|>": "glm 4.5", "<|tool_response>": "gemma"}
"""GLM and Gemma 4 do not close a turn with calls. They write the token that starts the results."""

KIMI_ID = re.compile(r"(?:functions\.)?(?P<name>[\w.-]+):\d+")


@dataclass(frozen=True)
class CallTokens:
    """How one family spells its calls."""

    mark: str
    """A token that only this family's vocabulary has."""

    start: str
    end: str
    body: str
    """What stands between `start` and `end`, with the words NAME and ARGUMENTS."""

    section: tuple[str, str] = ("", "")
    """The tokens around all calls of a reply, if any."""

    separator: str = ""
    json_body: re.Pattern[str] | None = None
    """Reads a body whose arguments are one JSON object."""

    @property
    def example(self) -> str:
        return self._joined([self.body.replace("ARGUMENTS", '{"KEY": VALUE}')])

    @property
    def last(self) -> str:
        """The token that ends the calls of a reply."""
        return self.section[1] or self.end

    def written(self, calls: Sequence[dict[str, Any]]) -> str:
        """For a family with a `json_body`."""
        form = self.body.replace("NAME", "{0}").replace("ARGUMENTS", "{1}")
        functions = (call["function"] for call in calls)
        return self._joined([form.format(f["name"], json_text(f["arguments"])) for f in functions])

    def _joined(self, bodies: list[str]) -> str:
        calls = self.separator.join(self.start + body + self.end for body in bodies)
        return calls.join(self.section)


_GLM = CallTokens(
    mark="<arg_key>",
    start="<tool_call>",
    end="</tool_call>",
    body="NAME<arg_key>KEY</arg_key><arg_value>VALUE</arg_value>",
)
_DEEPSEEK = CallTokens(
    mark="<｜tool▁sep｜>",
    start="<｜tool▁call▁begin｜>",
    end="<｜tool▁call▁end｜>",
    body="NAME<｜tool▁sep｜>ARGUMENTS",
    section=("<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>"),
    json_body=re.compile(r"(?P<name>[^<]*)<｜tool▁sep｜>(?P<json>.*)", re.DOTALL),
)

CALL_TOKENS: dict[TokenForm, CallTokens] = {
    "glm 4.5": replace(_GLM, body="NAME\n<arg_key>KEY</arg_key>\n<arg_value>VALUE</arg_value>\n"),
    "glm 4.7": _GLM,
    "gemma": CallTokens(
        mark="<|tool_call>",
        start="<|tool_call>",
        end="<tool_call|>",
        body='call:NAME{KEY:<|"|>TEXT<|"|>,KEY:1}',
    ),
    "deepseek v3": replace(
        _DEEPSEEK,
        body="function<｜tool▁sep｜>NAME\n```json\nARGUMENTS\n```",
        separator="\n",
        json_body=re.compile(
            r"function<｜tool▁sep｜>(?P<name>[^\n]*)\n```json\n(?P<json>.*)\n```", re.DOTALL
        ),
    ),
    "deepseek v3.1": _DEEPSEEK,
    "kimi": CallTokens(
        mark="<|tool_call_argument_begin|>",
        start="<|tool_call_begin|>",
        end="<|tool_call_end|>",
        body="functions.NAME:0<|tool_call_argument_begin|>ARGUMENTS",
        section=("<|tool_calls_section_begin|>", "<|tool_calls_section_end|>"),
        json_body=re.compile(
            rf"\s*(?P<id>{KIMI_ID.pattern})\s*<\|tool_call_argument_begin\|>(?P<json>.*)", re.DOTALL
        ),
    ),
}


def json_text(arguments: Any) -> str:
    return arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
