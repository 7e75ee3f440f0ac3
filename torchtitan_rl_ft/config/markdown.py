"""Markdown for the generated pages of docs/reference/."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Sequence

_MARKUP = re.compile(
    r"""
      `[^`]+`
    | (?P<page> docs/\w+/(?P<name>[\w-]+)\.md(\#[\w-]+)? )
    | (?P<code>
          --[\w.=-]*\w(\ VALUE)?                            # an option
        | \[\[?[a-z_.]+\]\]?                                # a section
        | (\.|RUN)/[\w./]*\w                                # a path
        | (?<![\w"])[A-Za-z]\w*([_.:]|://)\w([\w./:-]*\w)?  # a key, file or URL
      )
    | (?P<special> [<*] )
    """,
    re.VERBOSE,
)


def from_help(text: str) -> str:
    """A help text with its names as code, and the pages that it names as links."""

    def convert(match: re.Match[str]) -> str:
        if match["page"]:
            return f"[{match['name']}]({posixpath.relpath(match[0], 'docs/reference')})"
        if match["code"]:
            return f"`{match[0]}`"
        return "\\" + match[0] if match["special"] else match[0]

    return _MARKUP.sub(convert, text)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    first, *lines = (
        "| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |"
        for row in (header, *rows)
    )
    return "\n".join([first, "|---" * len(header) + "|", *lines])
