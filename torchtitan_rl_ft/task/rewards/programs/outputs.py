"""Compares what a program has printed or returned with what a test expects."""

from __future__ import annotations

import math
import re
from decimal import MAX_EMAX, Decimal, localcontext
from typing import Any

TOLERANCE = 1e-6
MIN_PLACES = 3
"""A stored fraction counts as rounded to its last place, but to no fewer than APPS compares."""

_NUMBER = re.compile(r"[-+]?(?:(?:0|[1-9]\d*)(\.\d*)?|(\.\d+))([eE][-+]?\d{1,3})?", re.ASCII)
"""Digits with a leading zero, such as the bits 0011, are text."""


def same_output(printed: str, expected: str) -> bool:
    """Compare the words, whatever the line breaks, and numbers as numbers."""
    theirs = expected.split()
    ours = printed.split(maxsplit=len(theirs))  # a list of a flood of words would take GBs
    return ours == theirs or (len(ours) == len(theirs) and all(map(_same_word, ours, theirs)))


def same_value(value: Any, expected: Any) -> bool:
    """Compare a result with stored JSON. Only an expected float has a tolerance."""
    if isinstance(value, list | tuple) and isinstance(expected, list):
        return len(value) == len(expected) and all(map(same_value, value, expected))
    if isinstance(value, dict) and isinstance(expected, dict):
        value, expected = ({str(k): v for k, v in d.items()} for d in (value, expected))
        return value.keys() == expected.keys() and all(
            same_value(value[key], expected[key]) for key in value
        )
    if isinstance(value, int | float) and isinstance(expected, float):
        return _is_close(value, expected)
    return value == expected


def _same_word(word: str, expected: str) -> bool:
    if word == expected:
        return True
    stored = _NUMBER.fullmatch(expected)
    if not (stored and _NUMBER.fullmatch(word)):
        return False
    with localcontext(Emax=MAX_EMAX):
        error = abs(Decimal(word) - Decimal(expected))
    if not (stored[1] or stored[2]):
        return error <= TOLERANCE
    places = max(MIN_PLACES, -int(Decimal(expected).as_tuple().exponent))
    return error <= Decimal(5).scaleb(-places - 1) or _is_close(word, expected)


def _is_close(value: str | float, expected: str | float) -> bool:
    try:
        return math.isclose(float(value), float(expected), rel_tol=TOLERANCE, abs_tol=TOLERANCE)
    except (ValueError, OverflowError):
        return False
