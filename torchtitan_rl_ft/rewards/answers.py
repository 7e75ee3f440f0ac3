"""Extracts final answers from responses and reference solutions; the `exact_match` reward."""

from __future__ import annotations

import re
import unicodedata
from decimal import Decimal
from typing import Any

from torchtitan_rl_ft.plugins.protocols import Prompt, Response

_BOX = re.compile(r"\\(?:boxed|fbox)\s*\{")
_BRACE = re.compile(r"\\.|[{}]")
_HASHES = re.compile(r"####[ \t]*([^#\n]+)\Z")


def exact_match(prompt: Prompt, response: Response) -> float:
    """1 if the final answer is the same text as a reference answer, otherwise 0."""
    given = final_answer(after_thinking(response.text, prompt.text))
    return float(given in map(final_answer, references(prompt.answer)))


def after_thinking(response: str, prompt: str = "") -> str:
    """The text after the last `</think>`; empty if the response ends while it is thinking.
    Some chat templates open the `<think>` block in the prompt."""
    _, closed, rest = response.rpartition("</think>")
    thinking = "<think>" in rest or (not closed and prompt.rstrip().endswith("<think>"))
    return "" if thinking else rest


def final_answer(text: str) -> str:
    """The marked answer, or else the whole text, without surrounding white space."""
    return unicodedata.normalize("NFC", marked_answer(text) or text).strip()


def marked_answer(text: str) -> str | None:
    """The content of the last complete `\\boxed{}`, or else what follows `####` on the last
    line."""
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
    if isinstance(answer, list):
        return [text for item in answer for text in references(item)]
    if answer is None or isinstance(answer, dict):
        raise ValueError(
            "this reward needs a reference answer that is text, a number or a list: name its "
            "column with data.answer_key"
        )
    if isinstance(answer, float):  # 0.00001 rather than 1e-05; both 8.0 and 8
        number = Decimal(repr(answer))
        return list(dict.fromkeys(format(n, "f") for n in (number, number.normalize())))
    return [str(answer)]
