"""Rows of JSON Lines and JSON files.

Rows are decoded one by one. Arrow's JSON reader would give each column one type, which turns
dates into timestamps and big integers into floats, and it reports no line numbers.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import chain, islice
from typing import IO, Any

import msgspec

from torchtitan_rl_ft.base.limits import (
    MAX_EMBEDDED_CHARS,
    MAX_OBJECT_EXPANSION,
    MAX_ROW_BYTES,
    TOO_DEEP,
    is_too_deep,
)
from torchtitan_rl_ft.task.data.image_files import has_embedded
from torchtitan_rl_ft.task.data.layout import is_prompt_column
from torchtitan_rl_ft.task.data.records import (
    BadRow,
    DataError,
    DataFile,
    ReadOptions,
    Record,
    excerpt,
)
from torchtitan_rl_ft.task.data.text import bounded_lines

CHUNK = 1 << 20

# Between rows: white space, commas, comment lines, Markdown fences and end-of-file marks.
_FILLER = re.compile(r"(?:[\s,\ufeff\x1a]+|(?://|#|```)[^\n]*)*+")
_NO_END = "the array has no closing ]; the file seems to be cut off"
_DECODER = json.JSONDecoder(strict=False)


def _after_filler(text: str, start: int = 0) -> int:
    match = _FILLER.match(text, start)
    return match.end() if match else start


def looks_like_json(head: str) -> bool:
    return bool(re.match(r'\{\s*"|\[\s*\{', head[_after_filler(head) :]))


def read_json(file: DataFile, text: IO[str], head: str, options: ReadOptions) -> Iterator[Record]:
    """The content decides between one row per line and a document; the name only breaks a tie."""
    first, _, rest = head[_after_filler(head) :].partition("\n")
    if first.startswith("["):
        by_line = first.rstrip().endswith("]") and rest.startswith("{")
    elif rest := rest[_after_filler(rest) :]:
        by_line = not first.rstrip().endswith(("{", "[")) and not rest.startswith('"')
    else:
        by_line = ".json" not in map(str.lower, file.path.suffixes)
    return _lines(text, options) if by_line else _document(file, text, options)


def _lines(text: IO[str], options: ReadOptions) -> Iterator[Record]:
    decode = msgspec.json.Decoder(dict).decode
    for number, line in enumerate(bounded_lines(text, options), 1):
        if isinstance(line, BadRow):
            yield Record(number, line)
            continue
        try:
            if not line.isspace():
                yield Record(number, decode(line))
        except (ValueError, RecursionError):
            yield from (Record(number, row) for row in _irregular_line(line.rstrip()))


def _irregular_line(line: str) -> Iterator[dict[str, Any] | BadRow]:
    """The slow path: comments, NaN, a trailing comma, several objects, or a syntax error."""
    end = 0
    while (start := _after_filler(line, end)) < len(line):
        try:
            value, end = _DECODER.raw_decode(line, start)
        except (ValueError, RecursionError) as e:
            yield BadRow(_explain(e))
            return
        yield _as_row(value)


def _as_row(value: Any) -> dict[str, Any] | BadRow:
    if isinstance(value, dict):
        return value
    found = "deeply nested lists" if is_too_deep(value) else excerpt(json.dumps(value))
    return BadRow(f'a row must be a JSON object such as {{"prompt": "..."}}, not {found}')


def _explain(error: Exception) -> str:
    if isinstance(error, RecursionError):
        return f"the row is {TOO_DEEP}"
    if not isinstance(error, json.JSONDecodeError):
        return f"not valid JSON: {error}"
    text, at = error.doc, error.pos
    start = max(text.rfind("\n", 0, at) + 1, at - 30)
    near = excerpt(text[start : start + 61].partition("\n")[0])
    hint = ""
    if "escape" in error.msg:
        hint = "; write each backslash twice"
    elif at >= len(text) or error.msg.startswith("Unterminated"):
        hint = "; the row seems to be cut off"
    elif text[at] in "]}" and text[:at].rstrip().endswith(","):
        hint = "; remove the trailing comma"
    elif text[at] in "'\u2018\u2019\u201c\u201d":
        hint = "; JSON needs straight double quotes"
    return f"not valid JSON ({error.msg.removesuffix(' starting at')}) near {near}{hint}"


def _document(file: DataFile, text: IO[str], options: ReadOptions) -> Iterator[Record]:
    """An array of rows, a series of indented objects, or one object that holds all rows."""
    values = _values(file, text, options)
    match first := list(islice(values, 2)):
        case [(_, only, False)] if rows := _unwrap(only, options):
            yield from (Record(i, _as_row(row), "row") for i, row in enumerate(rows, 1))
            return
    for count, (line, value, in_array) in enumerate(chain(first, values), 1):
        row = _as_row(value)
        yield Record(count, row, "row") if line == 1 and in_array else Record(line, row)


def _values(file: DataFile, text: IO[str], options: ReadOptions) -> Iterator[tuple[int, Any, bool]]:
    """Each value or item of an array, with its line and whether it is an item. Only a window of
    the text is in memory, which grows until the next value can be decoded."""
    window, at, line, in_array = "", 0, 1, False
    is_first, is_complete, dropped = True, False, 0
    while True:
        start = _after_filler(window, at)
        try:
            if window.startswith("]" if in_array else "[", start):
                in_array, end = not in_array, start + 1
            else:
                value, end = _DECODER.raw_decode(window, start)
                yield line + window.count("\n", at, start), value, in_array
            line, at, is_first, dropped = line + window.count("\n", at, end), end, False, 0
            continue
        except (ValueError, RecursionError) as e:
            if is_complete or not _needs_more(e):
                if start == len(window) and not in_array:
                    return
                line += window.count("\n", at, getattr(e, "pos", start))
                problem = _explain(e) if start < len(window) else _NO_END
                raise DataError(f"{file.name}, line {line}: {problem}") from None
        if start == len(window):  # the last line may be a comment that goes on
            last = max(window.rfind("\n", at) + 1, at)
            start = start if window[last:].isspace() else last
        line, dropped = line + window.count("\n", at, start), dropped + start - at
        window, at = window[start:], 0
        room = _room(file, line, window, dropped, is_first, options)
        size = len(window)
        window += text.read(min(max(CHUNK, 4 * size), room + 1))
        is_complete = len(window) == size


def _room(
    file: DataFile, line: int, window: str, dropped: int, is_first: bool, options: ReadOptions
) -> int:
    """How much more text the value in `window` may have. The `dropped` filler before it counts too.
    Only a value that can be decoded can be skipped, so a low `max_row_bytes` does not apply here.
    Raises DataError."""
    limit, size = max(options.max_row_bytes, MAX_ROW_BYTES), dropped + len(window)
    if size > limit and is_first and window.startswith("{"):  # it may hold all rows
        limit = max(limit, MAX_OBJECT_EXPANSION * file.path.stat().st_size)
    if size > limit and has_embedded(window):
        limit += MAX_EMBEDDED_CHARS
    if size > limit:
        remedy = ". If this object holds all rows, unpack the file" * is_first
        problem = "there is too much space between the rows; delete it"
        raise DataError(
            f"{file.name}, line {line}: "
            f"{problem if dropped > len(window) else f'{options.too_large()}{remedy}'}"
        )
    return limit - size


def _needs_more(error: Exception) -> bool:
    """Whether the end of the window, which may cut a word or an escape, can be the cause."""
    if not isinstance(error, json.JSONDecodeError):
        return False
    return error.msg.startswith("Unterminated") or error.pos + 16 > len(error.doc)


def _unwrap(value: Any, options: ReadOptions) -> list[Any]:
    """The rows in a file's only object; empty if the object is itself a row."""
    if not isinstance(value, dict):
        return []
    prompts = [v for k, v in value.items() if is_prompt_column(k, options)]
    if prompts:
        first = prompts[0][:1] if isinstance(prompts[0], list) else []
        if first and _has_prompt(first[0], options):  # {"questions": [rows]}
            return prompts[0]
        return _transpose(value, prompts[0])
    lists = {k: v for k, v in value.items() if v and isinstance(v, list)}
    if {"columns", "data"} <= lists.keys() and all(isinstance(r, list) for r in lists["data"]):
        return [dict(zip(map(str, lists["columns"]), r, strict=False)) for r in lists["data"]]
    tables = [v for v in lists.values() if isinstance(v[0], dict)]
    if len(tables) == 1:
        return tables[0]
    keyed = all(_has_prompt(row, options) for row in value.values())
    if options.whole_rows and not keyed:
        column = next(iter(value.values()))
        if not isinstance(column, dict) or all(map(str.isdecimal, column)):
            return _transpose(value, column)
        keyed = all(isinstance(r, dict) and r.keys() == column.keys() for r in value.values())
    return list(value.values()) if keyed else []


def _has_prompt(row: Any, options: ReadOptions) -> bool:
    return isinstance(row, dict) and any(is_prompt_column(name, options) for name in row)


def _transpose(columns: dict[str, Any], prompts: Any) -> list[Any]:
    """Rows of {column: [values]}, or of pandas' {column: {index: value}}."""
    if isinstance(prompts, dict) and "content" not in prompts:
        if all(isinstance(c, dict) and c.keys() == prompts.keys() for c in columns.values()):
            return [{name: c[i] for name, c in columns.items()} for i in prompts]
    elif (
        isinstance(prompts, list)
        and not any(isinstance(p, dict) for p in prompts)
        and all(isinstance(c, list) and len(c) == len(prompts) for c in columns.values())
    ):
        return [{name: c[i] for name, c in columns.items()} for i in range(len(prompts))]
    return []
