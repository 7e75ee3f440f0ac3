r"""`data.prompt_template`: text in which `{name}` stands for a column.

Unlike `str.format`, this leaves the braces of LaTeX and JSON alone.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from string import ascii_uppercase
from typing import Any

from torchtitan_rl_ft.models.images.marks import MARK
from torchtitan_rl_ft.task.data.columns import Columns, Row, blank, lookup, required
from torchtitan_rl_ft.task.data.escapes import check_backslashes
from torchtitan_rl_ft.task.data.messages import (
    Messages,
    as_prompt,
    is_chat,
    last_question,
    structure,
)
from torchtitan_rl_ft.task.data.records import BadRow, DataError, excerpt

LABELLED = ("A", "1", "0")
STYLES = (*LABELLED, "lines", "commas", "json")
SHOWN = ":shown"
"""Ends a field that reveals the answer on purpose."""

_BRACES = re.compile(
    r"\\(?![nt]\{)[A-Za-z]+(?:\[\w*\])?(?:\{[^{}]*\})+"  # a LaTeX command and its arguments
    r"|\{\{(?P<escaped>(?:[^{}]|\{[^{}]*\})*)\}\}"
    r"|\{(?P<field>[^{}\n]+)\}"
)
_FIELD = re.compile(r"(.*?)(\?)?(?:[:!|](\S+))?$")
_NAME = re.compile(r"[^\W\d][\w .-]*")


@dataclass(frozen=True)
class Field:
    column: str
    style: str = ""
    """How a list is written: one of STYLES."""

    optional: bool = False
    shown: bool = False


Template = tuple[str | Field, ...]


def possible_columns(text: str) -> list[str]:
    """The names that may be columns, for readers that have yet to find the header."""
    inside = re.findall(r"\{([^{}\n]+)\}", text)
    return [name for field in inside for name in (field, _split(field)[0]) if name]


def parse_template(text: str, columns: Columns) -> Template:
    """Raises DataError."""
    parts = tuple(_parts(text, columns))
    if not any(isinstance(part, Field) for part in parts):
        raise DataError(
            f"{columns.data}: data.prompt_template uses no column; write a column's name in "
            f"single braces, as in {{question}}; {columns}"
        )
    return parts


def fill(template: Template, row: Row) -> str | Messages:
    """If a field holds messages, the template rewrites their last user message. Raises BadRow."""
    text, chat, empty = "", None, True
    for part in template:
        if isinstance(part, str):
            text += part
        elif not (part.optional and blank(lookup(row, part.column))):
            value, empty = required(row, part.column, "value for data.prompt_template"), False
            check_backslashes(value, part.column)
            if not part.style and is_chat(value):
                earlier, chat = chat, as_prompt(value, part.column)
                if earlier not in (None, chat):
                    raise BadRow("data.prompt_template can use only one column of messages")
                value = last_question(chat, part.column)["content"]
            text += _written(value, part)
    if empty:
        raise BadRow("no prompt: every column of data.prompt_template is empty")
    if chat:
        last_question(chat)["content"] = text
    return chat or text


def choices(value: Any, style: str = "") -> dict[str, str]:
    """The items of a list or an object by their labels."""
    if isinstance(value, dict) and value.keys() == {"label", "text"}:  # ARC, as Arrow stores it
        if all(isinstance(v, list) for v in value.values()):
            value = dict(zip(map(str, value["label"]), value["text"], strict=False))
    elif all(isinstance(v, dict) and v.keys() == {"label", "text"} for v in value):
        value = {str(item["label"]): item["text"] for item in value}
    if isinstance(value, dict):
        labels, value = list(value), list(value.values())
    else:
        labels, style = [], style or "A"
    if style:
        labels = [
            _letter(i) if style == "A" else str(i + (style == "1")) for i in range(len(value))
        ]
    return {k: _text(item) for k, item in zip(labels, value, strict=True) if item is not None}


def _parts(text: str, columns: Columns) -> Iterator[str | Field]:
    end = 0
    for match in _BRACES.finditer(text):
        before, end = text[end : match.start()], match.end()
        yield before
        escaped = match["escaped"]
        if escaped is not None:
            yield from ("{", *_parts(escaped, columns), "}")
        elif inside := match["field"]:
            yield _field(inside.strip(), columns, before.endswith(("^", "_"))) or match[0]
        else:
            yield match[0]
    yield text[end:]


def _field(inside: str, columns: Columns, in_formula: bool) -> Field | None:
    """None if the braces are text. Raises DataError if they seem to name a column but do not."""
    if '"' in inside:
        return None
    column = columns.find(inside)
    if column:
        return Field(column)
    name, style, optional = _split(inside)
    if not columns.find(name) and (in_formula or not _NAME.fullmatch(name)):
        return None
    literal = f"for literal braces write {{{{{inside}}}}}"
    if not optional or columns.find(name):
        name = columns.named(name, f"data.prompt_template; {literal}")
    if style and style not in STYLES:
        raise DataError(
            f"data.prompt_template: {{{inside}}} has an unknown style; use one of "
            f"{', '.join(STYLES)} after a colon, or {literal}"
        )
    return Field(name, style, optional, inside.endswith(SHOWN))


def _split(inside: str) -> tuple[str, str, bool]:
    """(name, style, optional). `a[0]` is another spelling of `a.0`."""
    name, optional, style = _FIELD.findall(inside.removesuffix(SHOWN))[0]
    return re.sub(r"\['?(\w+)'?\]", r".\1", name), style, bool(optional)


def _written(value: Any, field: Field) -> str:
    if field.style == "json":
        return json.dumps(value, ensure_ascii=False)
    if field.style:
        value = structure(value)
    if not isinstance(value, list | dict):
        if field.style:
            raise BadRow(f"'{field.column}' must be a list in JSON notation, not {excerpt(value)}")
        return _text(value)
    items = choices(value, field.style)
    if not items and not field.optional:
        raise BadRow(f"no value for data.prompt_template: '{field.column}' is empty")
    if not field.style and all(map(MARK.fullmatch, items.values())):
        return "".join(items.values())
    labelled = all(re.match(rf"(?i)\(?{re.escape(k)}( ?\)|[.:] )", v) for k, v in items.items())
    if labelled or field.style in ("lines", "commas"):
        return (", " if field.style == "commas" else "\n").join(items.values())
    return "\n".join(f"{label}. {item}" for label, item in items.items())


def _letter(index: int) -> str:
    """A to Z, then AA."""
    return (_letter(index // 26 - 1) if index >= 26 else "") + ascii_uppercase[index % 26]


def _text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
