"""Finds the program among the fenced blocks of a response."""

from __future__ import annotations

import re
import symtable
import warnings
from collections.abc import Collection, Iterator, Sequence

from torchtitan_rl_ft.task.data.code_tests import UNREADABLE

FENCES_IN_CODE = 8
"""The most fences that a block may have in its own strings."""

_PYTHON = ("python", "python3", "py")
_OPENING = re.compile(
    r"( *+)(`{3,}+)[ \t]*+([^`\s]*+)[^`]*+|.*?(?<!`)(`{3,}+)[ \t]*+([^`\s]*+)\s*+"
)


def find_program(
    text: str, names: Collection[str] = (), prelude: str = "", prompt: str = "", ended: bool = False
) -> str:
    """The last block that parses and defines the most of `names`, or an empty string.

    A block without a language counts only if no Python block is as good.

    Args:
        text: The response.
        names: What the tests call.
        prelude: Code whose last function a block may continue.
        prompt: The text before the response, which may have opened a block.
        ended: Whether the response has ended by itself, which also closes the prompt's block.
    """
    blocks = list(_blocks(text, prelude))
    opened = _open_block(prompt)
    if opened:
        first = next(_blocks(opened + text + "\n```" * ended, prelude), ("", ""))
        blocks.insert(0, ("python", first[1]))
    ranked = [
        (len(defined_names(source).intersection(names)), language != "", position, source)
        for position, (language, source) in enumerate(blocks)
        if source.strip() and language in ("", *_PYTHON)
    ]
    return max(ranked)[-1] if ranked else ""


def whole_program(source: str, prelude: str = "") -> str:
    """`source`, after the prelude if it only continues that. Empty if neither parses."""
    for whole in (source, f"{prelude}\n{source}") if prelude else (source,):
        try:
            with warnings.catch_warnings(action="ignore"):
                compile(whole, "solution.py", "exec", dont_inherit=True)
        except UNREADABLE:
            continue
        return whole
    return ""


def defined_names(source: str) -> set[str]:
    with warnings.catch_warnings(action="ignore"):
        symbols = symtable.symtable(source, "solution.py", "exec").get_symbols()
    return {symbol.get_name() for symbol in symbols if symbol.is_assigned()}


def _blocks(text: str, prelude: str) -> Iterator[tuple[str, str]]:
    """The language and the program of each closed block. The latter is empty unless it parses."""
    lines = text.replace("\r\n", "\n").split("\n")
    fences = [i for i, line in enumerate(lines) if "```" in line]
    position = 0
    while position < len(fences):
        start, position = fences[position], position + 1
        opening = _opening(lines[start])
        if not opening:
            continue
        indent, fence, language = opening
        ends = [i for i in fences[position : position + FENCES_IN_CODE + 1] if fence in lines[i]]
        sources = (
            whole_program(_body(lines[start + 1 : i + 1], indent, fence), prelude) for i in ends
        )
        if ends:
            end, source = next((p for p in zip(ends, sources, strict=True) if p[1]), (ends[0], ""))
            yield language, source
            # A fence that names Python opens a block, so the one before it was only mentioned.
            reopens = (_opening(lines[end]) or ("", "", ""))[2] in _PYTHON
            position = fences.index(end, position) + (not reopens)


def _opening(line: str) -> tuple[str, str, str] | None:
    """The indent, fence and language. After other text, only a language may follow the fence."""
    found = _OPENING.fullmatch(line)
    if not found:
        return None
    return found[1] or "", found[2] or found[4], (found[3] or found[5] or "").lower()


def _body(lines: Sequence[str], indent: str, fence: str) -> str:
    """The last line has the closing fence, which may follow code."""
    last = lines[-1].partition(fence)[0]
    kept = [*lines[:-1], last] if last.strip() else lines[:-1]
    return "".join(line.removeprefix(indent) + "\n" for line in kept)


def _open_block(prompt: str) -> str:
    """The end of the prompt from its last fence on, if that opens a Python block."""
    before, fence, rest = prompt.rpartition("```")
    language = rest.partition("\n")[0].strip().lower()
    is_open = language in _PYTHON or (not language and before.count("```") % 2 == 0)
    return fence + rest if fence and is_open else ""
