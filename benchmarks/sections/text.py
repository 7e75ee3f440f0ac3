"""Numbers, ranges and tables as text."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

ROUNDING = 1e-9
"""Smaller magnitudes are shown as 0."""


def number(value: float) -> str:
    if float(value).is_integer() or abs(value) < ROUNDING:
        return f"{round(value)}"
    return f"{value:.4g}"


def markdown_table(head: Sequence[str], rows: Sequence[Sequence[Any]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join(f"| {' | '.join(map(_cell, line))} |" for line in lines)


def _cell(value: Any) -> str:
    return str(value).replace("|", "\\|")


def count(n: int, noun: str) -> str:
    return f"{n:,} {noun}{'' if n == 1 else 's'}"


def span(values: Iterable[Any], form: str) -> str:
    ordered = sorted(values)
    return " to ".join(dict.fromkeys(format(v, form) for v in (ordered[0], ordered[-1])))
