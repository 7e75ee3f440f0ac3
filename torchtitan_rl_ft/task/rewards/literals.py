"""Compares answers that only look like formulas. As products, quotients and differences, `east`
would equal `seat`, 1:15 would equal 3:45, and 2024-01-05 would equal 2024-05-01."""

from __future__ import annotations

import re
import unicodedata
from typing import Any

_MARKUP = re.compile(r"\\(?:text[a-z]*|(?:math)?(?:rm|bf|it)|mbox|[!()\[\]])|\*\*|[{}$\"]")
_SPACE = re.compile(r"(?:\\[ ,;:]|[\s~])+")
_STATED = re.compile(r"(?s:.*)\banswer(?: is\b:?|:)\s*(.+)", re.IGNORECASE)
_WORDS = re.compile(r"[^\W\d_]{2,}(?:[-' ][^\W\d_]+)*")
_VARIABLES = re.compile(r"(?:(?:a[bcdxy]{1,3}|[b-df-hj-np-tv-z]{1,3})\b[- ]?)+")  # ab, xy, mgh
_FORMULA = re.compile(r"[\\*=^]")
_TIME = re.compile(r"(?<![\d:])([01]?\d|2[0-4]) ?: ?([0-5]\d)(?::(\d\d))?(?!\d)(?: ?([ap])\.?m\b)?")
_DATE = re.compile(r"\b(?:\d{4}[-/]\d\d?[-/]\d\d?|\d\d?[-/]\d\d?[-/]\d{4})\b")


def same_literal(reference: str, given: str) -> bool | None:
    """Whether `given` has the words, time or date of `reference`. None: compare them by value."""
    reference = _plain(stated_answer(reference) or reference)
    gold, given = reference.casefold(), _plain(stated_answer(given) or given).casefold()
    time = _TIME.fullmatch(gold)
    if time:
        return any(_same_time(time.groups(""), last) for last in _final(_TIME, given))
    if _DATE.fullmatch(gold):
        return any(_numbers(gold) == _numbers(last) for last in _final(_DATE, given))
    if _WORDS.fullmatch(gold) and not _VARIABLES.fullmatch(reference):
        if re.sub("[- ]", "", gold) == re.sub("[- ]", "", given):
            return True
        return None if _FORMULA.search(given) else False  # `ma` is also `m \cdot a`
    return None


def stated_answer(text: str) -> str | None:
    """The rest of the line after the last "answer is" or "answer:"."""
    found = _STATED.match(text)
    return found.group(1).strip(" *").removesuffix(".") if found else None


def _plain(text: str) -> str:
    return _SPACE.sub(" ", _MARKUP.sub("", unicodedata.normalize("NFC", text))).strip(" .!()'")


def _final(pattern: re.Pattern[str], text: str) -> list[Any]:
    """The last match in a sentence. Empty if the text only lists several guesses."""
    found = pattern.findall(text)
    words = set(re.findall(r"\w+", pattern.sub("", text))) - {"and", "or"}
    return found[-1:] if words or len(found) == 1 else []


def _same_time(*times: tuple[str, ...]) -> bool:
    """4:30 p.m. equals 16:30, and also 4:30."""
    written, of_day, halves = set(), set(), set()
    for hour, minute, second, half in times:
        rest = (minute, second or "00")
        written.add((int(hour), rest))
        of_day.add((int(hour) % 12 + 12 * (half == "p") if half else int(hour), rest))
        halves.add(half)
    return len(of_day) == 1 or (len(written) == 1 and "" in halves)


def _numbers(text: str) -> list[int]:
    return [int(digits) for digits in re.findall(r"\d+", text)]
