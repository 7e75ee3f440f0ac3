"""Rows of JSON Lines and JSON files.

Rows are decoded one by one. Arrow's JSON reader would give each column one type, which turns
dates into timestamps and big integers into floats, and it reports no line numbers.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import IO, Any

import msgspec

from torchtitan_rl_ft.data.image_files import EMBEDDED, MAX_EMBEDDED_CHARS
from torchtitan_rl_ft.data.layout import is_prompt_column
from torchtitan_rl_ft.data.records import BadRow, DataError, DataFile, ReadOptions, Record, excerpt
from torchtitan_rl_ft.data.text import TOO_MUCH_EMBEDDED, bounded_lines

CHUNK = 1 << 20
MAX_DOCUMENT = 64 << 20
"""Size limit of a single object that holds all rows, which has to be decoded at once."""

# Between rows: white space, commas, comment lines, Markdown fences and end-of-file marks.
_FILLER = re.compile(r"(?:[\s,\ufeff\x1a]+|(?://|#|```)[^\n]*)*+")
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
    return _lines(text, options) if by_line else _Document(file, text, options).records()


def _lines(text: IO[str], options: ReadOptions) -> Iterator[Record]:
    decode = msgspec.json.Decoder(dict).decode
    for number, line in enumerate(bounded_lines(text, options), 1):
        if isinstance(line, BadRow):
            yield Record(number, line)
            continue
        try:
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
    found = excerpt(json.dumps(value))
    return BadRow(f'a row must be a JSON object such as {{"prompt": "..."}}, not {found}')


def _explain(error: Exception) -> str:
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


class _Document:
    """An array of rows or a series of indented objects, decoded through a sliding window."""

    def __init__(self, file: DataFile, text: IO[str], options: ReadOptions) -> None:
        self._file, self._text, self._options = file, text, options
        self._window, self._at, self._line = "", 0, 1

    def records(self) -> Iterator[Record]:
        in_array, count = False, 0
        while char := self._peek():
            if char == ("]" if in_array else "["):
                in_array = not in_array
                self._advance(self._at + 1)
                continue
            line, may_hold_all = self._line, count == 0 and not in_array
            value = self._value(may_hold_all or self._options.skip_bad_rows)
            count += 1
            if may_hold_all and not self._peek() and (rows := _unwrap(value, self._options)):
                yield from (Record(i, _as_row(row), "row") for i, row in enumerate(rows, 1))
            elif line == 1 and in_array:
                yield Record(count, _as_row(value), "row")
            else:
                yield Record(line, _as_row(value))
        if in_array:
            raise self._error("the array has no closing ]; the file seems to be cut off")

    def _peek(self) -> str:
        """The next character that is not filler; empty at the end of the file."""
        while (end := _after_filler(self._window, self._at)) + 3 > len(self._window):
            if not self._extend():
                break
        self._advance(end)
        return self._window[end : end + 1]

    def _value(self, may_be_large: bool) -> Any:
        limit = max(self._options.max_row_bytes, MAX_DOCUMENT if may_be_large else 0)
        while True:
            try:
                value, end = _DECODER.raw_decode(self._window, self._at)
            except json.JSONDecodeError as e:
                ran_out = e.msg.startswith("Unterminated") or e.pos + 16 > len(self._window)
                if ran_out and self._extend_value(limit):
                    continue
                self._advance(e.pos)
                raise self._error(_explain(e)) from None
            except (ValueError, RecursionError) as e:
                raise self._error(_explain(e)) from None
            self._advance(end)
            return value

    def _extend_value(self, limit: int) -> bool:
        """Read on until the window may hold the whole value. False at the end of the file."""
        extended = False
        while (size := len(self._window) - self._at) <= limit or EMBEDDED.search(
            self._window, self._at, self._at + self._options.max_row_bytes
        ):
            if size > limit + MAX_EMBEDDED_CHARS:
                raise self._error(TOO_MUCH_EMBEDDED)
            if not self._extend():
                return extended
            if not _is_unfinished(self._window):
                return True
            extended = True
        if limit == self._options.max_row_bytes:
            raise self._error(str(self._options.too_large()))
        raise self._error(
            f"the JSON object is too large: the size limit is {limit >> 20} MiB; save the rows as "
            "JSON Lines or as a plain array, which can have any size"
        )

    def _extend(self) -> bool:
        if more := self._text.read(max(CHUNK, len(self._window) - self._at)):
            self._window, self._at = self._window[self._at :] + more, 0
        return bool(more)

    def _advance(self, to: int) -> None:
        self._line += self._window.count("\n", self._at, to)
        self._at = to

    def _error(self, problem: str) -> DataError:
        return DataError(f"{self._file.name}, line {self._line}: {problem}")


def _is_unfinished(text: str) -> bool:
    """Whether `text` ends within its first value. Unlike decoding, this builds no objects."""
    try:
        msgspec.json.decode(text, type=msgspec.Raw)
    except (ValueError, RecursionError) as e:
        return "truncated" in str(e)
    return False


def _unwrap(value: Any, options: ReadOptions) -> list[Any]:
    """The rows in a file's only object; empty if the object is itself a row."""
    if not isinstance(value, dict):
        return []
    if prompts := [v for k, v in value.items() if is_prompt_column(k, options)]:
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
