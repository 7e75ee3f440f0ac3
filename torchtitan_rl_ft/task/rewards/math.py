"""The `math` reward. math-verify limits its time with SIGALRM, so call it in a main thread."""

from __future__ import annotations

import re
from decimal import Context, Decimal
from typing import Any
from unicodedata import normalize

from math_verify import parse, verify
from math_verify.errors import TimeoutException
from math_verify.utils import timeout
from sympy import Basic, Eq, Expr, Float

from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.plugins.typed_json import plain
from torchtitan_rl_ft.task.rewards.answers import (
    after_thinking,
    finished_text,
    marked_answer,
    references,
    same_text,
)
from torchtitan_rl_ft.task.rewards.literals import same_literal, stated_answer

Parsed = list[Any]
"""math-verify's readings of one answer: SymPy objects and text."""

DECIMALS, DIGITS = 6, 4
"""Decimal numbers are rounded to this many places, but keep this many significant digits."""

_TAG = re.compile(r"</?[A-Za-z_]{2,}>|<\|\w+\|>")
_SENTENCE = re.compile(r"[A-Za-z]{2,} [A-Za-z]{2,} ")
# Several lines, a label, or a word that is no operand.
_PROSE = re.compile(r"\n|[^\W\d]\**:|(?<!\S)(?<![-+=*/{] )\**[^\W\d_]{2,}[.,!*]*(?!\S| [-+*/])")
# Next to a plain number, these are a unit, a remark or a calculation: 18 km/h, 9 * 2 = 18.
_REMARK = re.compile(r"(?<![a-z])(?!pi\b|sqrt)[a-z]/?[a-z]|=", re.IGNORECASE)
_SCIENTIFIC = re.compile(r"(?<![\w.])(\d+\.?\d*|\.\d+)[eE]([-+]?\d{1,3})(?!\w|\.\d)")
_TIMES_TEN = re.compile(
    r"(?:^|(?<=[a-z=:≈] ))(-?\d+(?:\.\d+)?) ?(?:\\times|\\cdot|[x×*·]) ?"
    r"10\^(?:[{(]([-+]?\d{1,3})[})]|([-+]?\d{1,3})(?!\.?\d))"
)
_MAYBE_EULER = re.compile(r"(?<![\d.])(?!1e)\d+e[-+][1-9]")  # 2e-1 is 0.2, or 2 e - 1
_SPACED_THOUSANDS = re.compile(r"-?\d{1,3}(?:(?:\\,|\s)\d{3})+(?:\.\d+)?")


def math(prompt: Prompt, response: Response) -> float | None:
    return score(plain(prompt.answer), finished_text(prompt, response))


def score(answer: Any, response: str) -> float | None:
    """1 if the response's final answer equals a reference answer in value, otherwise 0.
    None if no reference answer can be parsed."""
    response = after_thinking(response)
    marked = marked_answer(response)
    boxed = marked is not None and f"{{{marked}}}" in response
    given = _TAG.sub(" ", response if marked is None else marked).strip()
    verdicts = [_judge(reference, given, boxed) for reference in references(answer)]
    if all(verdict is None for verdict in verdicts):
        return None
    return float(any(verdicts) or same_text(answer, response))


def _judge(reference: str, given: str, boxed: bool) -> bool | None:
    reference = (marked_answer(reference) or reference).strip()
    same = same_literal(reference, given)
    if same is not None:
        return same
    gold = (_SENTENCE.match(reference) and _in_prose(reference)) or _expression(reference)
    if not gold:
        return None
    found = _expression(given) if boxed else _unboxed(given, numeric=_value(gold[0]) is not None)
    return any(_equal(expected, actual) for expected in gold for actual in found)


def _unboxed(text: str, numeric: bool) -> Parsed:
    """The whole text if it is a formula, or else the answer that it mentions."""
    remark = numeric and "\\" not in text and _REMARK.search(text)
    if not remark and not _PROSE.search(text):
        found = _expression(text.strip("*").removesuffix("."))
        if not all(isinstance(reading, str) for reading in found):
            return found
    return _in_prose(text)


def _in_prose(text: str) -> Parsed:
    return parse(_without_exponents(text)) or _expression(stated_answer(text) or "")


def _expression(text: str) -> Parsed:
    if _SPACED_THOUSANDS.fullmatch(text):
        text = re.sub(r"\\,|\s", "", text)
    forms = [_without_exponents(text), *([text] if _MAYBE_EULER.search(text) else [])]
    return [reading for form in forms for reading in parse(f"\\boxed{{{form}}}")]


def _without_exponents(text: str) -> str:
    """Writes out 4.5e33, whose e math-verify takes for Euler's number, and 4.5 x 10^33."""

    def digits(number: re.Match[str]) -> str:
        return format(Decimal("e".join(filter(None, number.groups()))), "f")

    text = re.sub("(?<=10)⁻?[⁰¹²³⁴-⁹]+", lambda power: f"^{{{normalize('NFKC', power[0])}}}", text)
    text = text.replace("\N{MINUS SIGN}", "-")
    return _SCIENTIFIC.sub(digits, _TIMES_TEN.sub(digits, text))


def _equal(gold: Any, given: Any) -> bool:
    """math-verify's tolerances are absolute: all tiny numbers are equal, and no huge ones are."""
    floats = [x for each in (gold, given) if isinstance(each, Basic) for x in each.atoms(Float)]
    expected = _value(gold)
    if expected and not 1e-3 <= abs(expected) < 1e6 and (actual := _value(given)) is not None:
        if floats and abs(expected) < 1:
            return _significant(actual) == _significant(expected)
        error = abs(actual / expected - 1)
        if floats and error < 1e-15:  # the rounding of a float
            return True
        if not floats and error > 1e-25:
            return False
    decimals = max([DECIMALS, *(DIGITS - 1 - _significant(x).adjusted() for x in floats)])
    return verify(gold, given, float_rounding=decimals)


def _significant(number: Expr) -> Decimal:
    return Context(prec=DIGITS, traps=[]).create_decimal(str(number))


def _value(reading: Any) -> Any:
    """The real number that an expression or the right side of an equation has, or None."""
    if isinstance(reading, Eq) and reading.lhs.is_Symbol:
        reading = reading.rhs
    if not isinstance(reading, Expr):
        return None
    try:
        value = timeout(timeout_seconds=2)(reading.evalf)(30, strict=True)
    except (Exception, TimeoutException):  # SymPy on a model's output; `verify` decides
        return None
    return value if getattr(value, "is_Float", False) or value == 0 else None
