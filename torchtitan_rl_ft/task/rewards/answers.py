"""Extracts final answers from responses and reference solutions; the `exact_match` reward."""

from __future__ import annotations

import ast
import json
import re
import unicodedata
from decimal import Decimal
from typing import Any

from torchtitan_rl_ft.task.chat.thinking import END_TAGS
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.plugins.typed_json import plain

_BOX = re.compile(r"\\(?:boxed|fbox)\s*\{")
_BRACE = re.compile(r"\\.|[{}]")
_HASHES = re.compile(r"####[ \t]*([^#\n]+)\Z")
_TAGGED = re.compile(
    r"<((?:final[_ -]?)?answer|solution)>((?:(?!<\1>).)*?)</\1>", re.DOTALL | re.IGNORECASE
)
_NUMBER = re.compile(r"(-?(?:[1-9]\d{0,2}(?:,\d{3})+|\d+))(?:\.0+|(\.\d+))?(?:[eE]([-+]?\d{1,3}))?")

_QUOTED = r"""(?:"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*')"""
_ITEM = re.compile(rf"{_QUOTED}|-?\d++\.?+\d*+(?:[eE][-+]?\d++)?")
_LIST = re.compile(rf"(?:array\()?\[\s*((?:(?:{_ITEM.pattern})[,\s]*)++)\](?:,\s+dtype=\S+|\))?")
_NUMPY_SCALAR = re.compile(rf"np\.(?:str_|int\d+|float\d+)\(({_ITEM.pattern})\)")
_ESCAPE = re.compile(r"""\\(?:[\\'"/n]|x[0-9a-f]{2}|u[0-9a-fA-F]{4})""")


def exact_match(prompt: Prompt, response: Response) -> float:
    """1 if the final answer is the same text as a reference answer, otherwise 0."""
    return float(same_text(plain(prompt.answer), finished_text(prompt, response)))


def finished_text(prompt: Prompt, response: Response) -> str:
    """The text in which to look for the final answer. It is empty if the response has none.

    What a length limit has cut off could have changed the answer. So a cut response needs a marked
    answer that is complete, or it must be nothing but the reference, as when the limit is the
    length of an answer.
    """
    text = after_thinking(response.open_thought + response.text, prompt.text)
    if response.finish_reason != "length":
        return text
    marked = marked_answer(text)
    if marked is None:
        return text if text == response.text and same_text(plain(prompt.answer), text) else ""
    is_complete = text.endswith("\n") or marked == marked_answer(f"{text}0")  # unlike "#### 1"
    return text if is_complete else ""


def same_text(answer: Any, response: str) -> bool:
    """The reference as it is stored also counts: 1e-05, or the whole text of a list."""
    stored = [] if isinstance(answer, list) else [str(answer)]
    return final_answer(response) in map(final_answer, references(answer) + stored)


def after_thinking(response: str, prompt: str = "") -> str:
    """The text after the last `</think>`; empty if the response ends while it is thinking.
    Some chat templates open the `<think>` block in the prompt."""
    for start, end in END_TAGS.items():
        _, closed, response = response.rpartition(end)
        if start in response or (not closed and prompt.rstrip().endswith(start)):
            return ""
    return response


def final_answer(text: str) -> str:
    """The marked answer, or else the whole text, without surrounding white space. A number has one
    spelling: 2250 for 2,250 and 2250.0, and 1e9 for 1E+09."""
    text = unicodedata.normalize("NFC", marked_answer(text) or text).strip()
    number = _NUMBER.fullmatch(text)
    if number:
        whole, fraction, exponent = number.groups("")
        return whole.replace(",", "") + fraction + (exponent and f"e{int(exponent)}")
    return text


def marked_answer(text: str) -> str | None:
    """The content of the last complete `\\boxed{}`, or else what follows `####` on the last line.
    The last `<answer>` element overrides those before it."""
    tags = list(_TAGGED.finditer(text))
    if tags:
        inside, after = tags[-1].group(2), text[tags[-1].end() :]
        return marked_answer(after) or marked_answer(inside) or inside
    end = len(text)
    for box in reversed(list(_BOX.finditer(text))):
        depth = 1
        for brace in _BRACE.finditer(text, box.end(), end):
            depth += {"{": 1, "}": -1}.get(brace.group(), 0)
            if depth == 0:
                return text[box.end() : brace.start()]
        end = box.start()
    found = _HASHES.search(text.rstrip())
    return found.group(1) if found else None


def references(answer: Any) -> list[str]:
    """The accepted answers of a row as text; a list holds alternatives. Raises ValueError."""
    return (isinstance(answer, str) and _items(answer)) or _texts(answer)


def _texts(answer: Any) -> list[str]:
    if isinstance(answer, list):
        return [text for item in answer for text in _texts(item)]
    if answer is None or isinstance(answer, dict):
        raise ValueError(
            "this reward needs a reference answer that is text, a number or a list: name its "
            "column with data.answer_key"
        )
    if isinstance(answer, float):  # 0.00001 rather than 1e-05
        return [format(Decimal(repr(answer)).normalize(), "f")]
    return [str(answer)]


def _items(text: str) -> list[str]:
    """The items of a list as JSON, Python or NumPy writes it. Empty for several bare numbers,
    which are one answer: an interval, a vector or a sequence."""
    found = _LIST.fullmatch(_NUMPY_SCALAR.sub(r"\1", text.strip()))
    items = _ITEM.findall(found.group(1)) if found else []
    if len(items) > 1 and not re.search(_QUOTED, "".join(items)):
        return []
    return [value for item in items if (value := _unquoted(item))]


def _unquoted(item: str) -> str:
    if item[0] not in "'\"":
        return item.removesuffix(".")  # NumPy writes 44.0 as 44.
    if "\\" in _ESCAPE.sub("", item):  # LaTeX whose backslashes were not escaped
        return item[1:-1]
    try:
        return json.loads(item)
    except ValueError:
        return ast.literal_eval(item)
