"""Prints a job's values with their origins, for `torchtitan check`."""

from __future__ import annotations

import json
from typing import Any

from rich.console import Console
from rich.text import Text

from torchtitan_rl_ft.config.markers import Supplied
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.registry import base_default
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema

ORIGIN_COLUMN = 52


def show(resolved: Resolved, console: Console | None = None, *, all_keys: bool = False) -> None:
    """Print `section.key`, value and origin. A pipe gets a tab-separated line for every key. A
    terminal gets only those that differ from their defaults, unless `all_keys` is set. An unlisted
    key is printed only if it differs."""
    console = console or Console()
    paths = [k.path for k in load_schema().all_keys() if k.is_listed or _differs(resolved, k.path)]
    rows = [(path, shown(resolved.get(path)), resolved.origins[path]) for path in paths]
    rows = [tuple(_encodable(cell, console.encoding) for cell in row) for row in rows]
    if not console.is_terminal:
        for row in rows:
            print("\t".join(row), file=console.file)
        return
    kept = [row for row in rows if all_keys or _differs(resolved, row[0])]
    for path, value, origin in kept:
        setting = f"{path} = {value}".ljust(ORIGIN_COLUMN - 2)
        style = "" if _differs(resolved, path) else "dim"
        console.print(Text.assemble((setting, style), "  ", (origin, "dim")), soft_wrap=True)
    hidden = len(rows) - len(kept)
    if hidden:
        console.print(Text(f"{hidden} more keys have their defaults; --all-keys lists them", "dim"))


def _differs(job: Resolved, path: str) -> bool:
    """Whether a value is not the key's default in this job."""
    origin, key = job.origins[path], load_schema().find(path)
    if origin.is_conditional_default or origin.source is Source.AUTOMATIC:
        return origin.lowered_from is not None
    if job.given(path) and any(isinstance(marker, Supplied) for marker in key.markers):
        return True  # it may override a conditional default
    return job.get(path) != base_default(key)


def _encodable(text: str, encoding: str) -> str:
    return text.encode(encoding, "backslashreplace").decode(encoding)


def shown(value: Any) -> str:
    """A value as the command line takes it."""
    if value is None:
        return "none"
    return value if isinstance(value, str) else json.dumps(value)
