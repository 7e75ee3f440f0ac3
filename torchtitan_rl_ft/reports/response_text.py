"""Responses for a terminal. Whatever a model has written stays text, behind a margin."""

from __future__ import annotations

import json
import re
import shutil
import sys
from collections.abc import Iterator

from rich.cells import chop_cells

from torchtitan_rl_ft.base.host.terminal import printable
from torchtitan_rl_ft.reports.responses import KeptResponse

PROMPT_CHARS, RESPONSE_CHARS = 400, 2000
MARGIN = 13

ORDINARY = "\xa0\u2009\u202f\u3000\u200c\u200d"
"""The spaces and joiners of French, Chinese, Persian and emoji."""


def response_lines(
    kept: KeptResponse, title: str, *, full: bool = False, around: re.Pattern[str] | None = None
) -> Iterator[str]:
    """A heading and the texts. Unless `full`, a long text keeps only its ends, and the first match
    of `around`."""
    parts = ", ".join(f"{name} {_number(score)}" for name, score in kept.rewards.items())
    facts = [
        f"reward {_number(kept.reward)}" + (f" ({parts})" if parts else ""),
        f"set {kept.set}" if kept.set else "",
        kept.origin.rpartition("/")[2] if kept.origin.startswith("/") else kept.origin,
        f"{kept.tokens} token{'s' * (kept.tokens != 1)}" if kept.tokens else "",
        "cut at the length limit" if kept.finish_reason == "length" else "",
        kept.dropped,
    ]
    yield printable(f"{title}: {'; '.join(filter(None, facts))}")
    first, *later = kept.turns()
    for number, ((_, prompt), *turns) in enumerate([[(False, kept.prompt), *first], *later], 1):
        if later:
            yield f"  sequence {number} of {len(later) + 1}"
        texts = [("response" if own else "observed", text) for own, text in turns]
        yield from _labelled([("prompt", prompt), *texts], full, around)
    if kept.answer is not None:
        yield from _labelled(
            [("answer", json.dumps(kept.answer, ensure_ascii=False))], full, around
        )


def _labelled(
    texts: list[tuple[str, str]], full: bool, around: re.Pattern[str] | None
) -> Iterator[str]:
    for label, text in texts:
        limit = RESPONSE_CHARS if label == "response" else PROMPT_CHARS
        shown = 0
        for start, end in [(0, len(text))] if full else _excerpts(text, limit, around):
            if start > shown:
                yield f"{'':<{MARGIN - 2}}[{start - shown:,} more characters]"
            for i, line in enumerate(_lines(text[start:end])):
                yield f"  {'' if i or start else label:<{MARGIN - 4}}| {line}"
            shown = end


def _number(value: float | None) -> str:
    return "none" if value is None else f"{value:g}"


def _excerpts(text: str, limit: int, around: re.Pattern[str] | None) -> list[tuple[int, int]]:
    head, tail = limit // 2, len(text) - limit // 2
    if head >= tail:
        return [(0, len(text))]
    found = around.search(text) if around else None
    if found is None or found.end() <= head or found.start() >= tail:
        return [(0, head), (tail, len(text))]
    start, end = found.start() - limit // 4, found.end() + limit // 4
    edges = [0, *([head, start] * (head < start)), *([end, tail] * (end < tail)), len(text)]
    return list(zip(edges[::2], edges[1::2], strict=True))


def _lines(text: str) -> Iterator[str]:
    """If the terminal wrapped a line, its rest would start in the margin, like a heading."""
    encoding = sys.stdout.encoding or "utf-8"
    width = max(2, shutil.get_terminal_size().columns - MARGIN) if sys.stdout.isatty() else 0
    for line in text.split("\n"):
        line = printable(line.expandtabs(4), ORDINARY)
        line = line.encode(encoding, "backslashreplace").decode(encoding)
        yield from chop_cells(line, width) if width and line else [line]
