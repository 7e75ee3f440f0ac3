"""Prints a job's values with their origins, for `torchtitan check`."""

from __future__ import annotations

import json
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from torchtitan_rl_ft.config.resolve import Resolved


def show(resolved: Resolved, console: Console | None = None) -> None:
    """Print every value as `section.key`, value, origin: a table, or tab-separated lines when
    the output is not a terminal."""
    console = console or Console()
    rows = [(path, shown(resolved.get(path)), origin) for path, origin in resolved.origins.items()]
    rows = [tuple(_encodable(cell, console.encoding) for cell in row) for row in rows]
    if not console.is_terminal:
        for row in rows:
            print("\t".join(row), file=console.file)
        return
    table = Table("key", "value", "origin", box=None, pad_edge=False)
    if console.options.ascii_only:  # rich shortens cells with a non-ASCII ellipsis
        for column in table.columns:
            column.overflow = "fold"
    for path, value, origin in rows:
        style = "dim" if resolved.origins[path].is_default else ""
        table.add_row(Text(path, style), Text(value, style), Text(origin, style))
    console.print(table)


def _encodable(text: str, encoding: str) -> str:
    return text.encode(encoding, "backslashreplace").decode(encoding)


def shown(value: Any) -> str:
    """A value as the command line takes it."""
    if value is None:
        return "none"
    return value if isinstance(value, str) else json.dumps(value)
