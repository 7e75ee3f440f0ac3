"""The pages of the manual. Paths are relative to the checkout."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable
from pathlib import Path

from manual import commands, python_api
from torchtitan_rl_ft.config.reference import with_tables

ROOT = Path(__file__).parents[1]
INDEX = "docs/index.md"
KEYS = "docs/reference/keys.md"

GENERATED: dict[str, Callable[[], str]] = {
    "docs/reference/commands.md": commands.render,
    "docs/reference/python-api.md": python_api.render_api,
    KEYS: lambda: with_tables((ROOT / KEYS).read_text(encoding="utf-8")),
}

_PROJECT = ("README.md", "BENCHMARKS.md", "CHANGELOG.md", "CONTRIBUTING.md")


def site_pages() -> list[str]:
    found = [*ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*/README.md")]
    return sorted([*_PROJECT, *(str(p.relative_to(ROOT)) for p in found)])


def contents(index: str) -> dict[str, list[tuple[str, str]]]:
    """(title, page) of each list item that starts with a link, by the index's `##` headings."""
    found = {}
    for part in index.split("\n## ")[1:]:
        links = re.findall(r"^\* \[(.+?)\]\((\S+?\.md)\)", part, re.MULTILINE)
        found[part.partition("\n")[0]] = [
            (title, posixpath.normpath(f"docs/{path}")) for title, path in links
        ]
    return found
