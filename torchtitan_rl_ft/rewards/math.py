"""The `math` reward. math-verify limits its time with SIGALRM, so call it in a main thread."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Any

from math_verify import parse, verify

from torchtitan_rl_ft.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.rewards.answers import after_thinking, marked_answer, references

_SENTENCE = re.compile(r"[A-Za-z]{2,} [A-Za-z]{2,} ")
_SCIENTIFIC = re.compile(r"-?\d+(\.\d+)?[eE][-+]\d{2,3}")  # as programs write it; not 2e-1


def math(prompt: Prompt, response: Response) -> float | None:
    return score(prompt.answer, after_thinking(response.text, prompt.text))


def score(answer: Any, response: str) -> float | None:
    """1 if the response's final answer equals a reference answer in value, otherwise 0.
    None if no reference answer can be parsed."""
    accepted = [gold for text in references(answer) if (gold := _reference(text))]
    if not accepted:
        return None
    response = after_thinking(response)
    marked = marked_answer(response)
    boxed = marked is not None and f"{{{marked}}}" in response
    given = _expression(marked) if marked is not None and boxed else parse(marked or response)
    return float(any(verify(gold, given, float_rounding=_decimals(gold)) for gold in accepted))


def _decimals(gold: list[Any]) -> int:
    """math-verify rounds to 6 decimals, at which all tiny numbers are equal."""
    if not getattr(gold[0], "is_Float", False):
        return 6
    return max(6, 3 - Decimal(float(gold[0])).adjusted())


def _reference(text: str) -> list[Any]:
    marked = marked_answer(text)
    if marked is None and _SENTENCE.match(text) and (found := parse(text)):
        return found
    return _expression(marked or text)


def _expression(text: str) -> list[Any]:
    text = text.strip()
    if _SCIENTIFIC.fullmatch(text):
        text = format(Decimal(text), "f")
    return parse(f"\\boxed{{{text}}}")
