"""Where the last life of a run begins in its events.jsonl: what came before it need not be read by
those whom the last one alone concerns."""

from __future__ import annotations

from pathlib import Path

from torchtitan_rl_ft.events.jsonl import whole_lines
from torchtitan_rl_ft.events.lives import BEGINNINGS
from torchtitan_rl_ft.events.log import Kind, as_event, read_line

_SIGN = b'"kind":"run"'
"""As events are written: a quote within a text has a backslash."""


def last_life_offset(path: Path) -> int:
    """Bytes before the line that begins it; 0 where none does. Searched, not parsed: 0.1 s for
    100 MB. Raises OSError."""
    found = offset = 0
    try:
        with open(path, "rb") as f:
            for block in whole_lines(f):
                if (start := _beginning(block)) is not None:
                    found = offset + start
                offset += len(block)
    except FileNotFoundError:
        return 0
    return found


def _beginning(block: bytes) -> int | None:
    """Of the last line of a block that begins a life."""
    at = len(block)
    while (at := block.rfind(_SIGN, 0, at)) >= 0:
        start = block.rfind(b"\n", 0, at) + 1
        event = as_event(read_line(block[start : block.find(b"\n", at)]))
        if event is not None and event.kind is Kind.RUN and event.phase in BEGINNINGS:
            return start
    return None
