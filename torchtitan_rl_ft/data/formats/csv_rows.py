"""Rows of CSV and TSV files as spreadsheets save them. Every cell stays text.

The standard library's reader is used because Arrow's counts rows, not lines, and a cell may
span lines.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import IO, Any, NamedTuple

from torchtitan_rl_ft.data.layout import is_answer_column, is_prompt_column
from torchtitan_rl_ft.data.records import BadRow, DataError, DataFile, ReadOptions, Record, excerpt
from torchtitan_rl_ft.data.text import bounded_lines

DELIMITERS = ",\t;|"
HEADER_WITHIN = 50  # lines
_NO_ROW = re.compile(r'# |```|"?sep=."?$')
_SPREADSHEET_PADDING = " \t\n\xa0\x1a"


class _Header(NamedTuple):
    line: int
    delimiter: str
    cells: list[str]

    @property
    def width(self) -> int:
        return sum(bool(cell.strip()) for cell in self.cells)


def read_csv(
    file: DataFile, text: IO[str], head: str, options: ReadOptions, warnings: list[str]
) -> Iterator[Record]:
    header = find_header(file, head, options)
    if problem := _doubt(head, header):
        raise DataError(f"{file.name}, line {header.line}: {problem}")
    if _above(head, header) and not _names_prompt(header, options):
        warnings.append(f"{file.name}: line {header.line} is the header; lines above are ignored")
    return rows_below(header, file, text, head, options, warnings)


def rows_below(
    header: _Header,
    file: DataFile,
    text: IO[str],
    head: str,
    options: ReadOptions,
    warnings: list[str],
) -> Iterator[Record]:
    names = _column_names(file, header)
    lines = islice(bounded_lines(text, options), header.line, None)
    last_named = max((i for i, cell in enumerate(header.cells, 1) if cell.strip()), default=0)
    short: list[int] = []
    for number, cells in _cells(lines, header.line, _dialect(head, header), options):
        if isinstance(cells, BadRow):
            yield Record(number, cells)
        elif cells in (header.cells, ["```"]) or not "".join(cells).strip(_SPREADSHEET_PADDING):
            continue
        elif any(cell.strip() for cell in cells[len(names) :]):
            problem = (
                f"{len(cells)} cells, but the header has {len(names)}; "
                f"put double quotes around cells that contain {header.delimiter!r}"
            )
            yield Record(number, BadRow(problem))
        else:
            if len(cells) < last_named:
                short.append(number)
                cells += [""] * (last_named - len(cells))
            width = len(names) if any(cells[last_named:]) else last_named
            yield Record(number, dict(zip(names, cells[:width], strict=False)))
    if short:
        warnings.append(
            f"{file.name}, line {short[0]}: fewer cells than the header, so the last columns are "
            f"empty (rows like this: {len(short):,})"
        )


def find_header(file: DataFile, head: str, options: ReadOptions) -> _Header:
    """The first line of the table's width that names a prompt column. Titles may precede it."""
    csv.field_size_limit(max(csv.field_size_limit(), options.max_row_bytes, len(head)))
    lines = _top(head)
    delimiters = "\t" + DELIMITERS if ".tsv" in file.path.suffixes else DELIMITERS
    if declared := re.fullmatch(r'"?sep=(.)"?', lines[0]):
        delimiters, lines[0] = declared[1], ""
    candidates = [_split(n, line, d) for n, line in enumerate(lines, 1) for d in delimiters]
    named = [h for h in candidates if _names_prompt(h, options)]
    if options.whole_rows:  # no header has to name one, and "text" may be a row's value
        named = [
            h
            for h in named
            if "prompt" in h.cells or all(row.width < h.width for row in _above(head, h))
        ]
    if named:
        # "Questions, week 3" is a title if "question,answer" follows.
        named = [h for h in named if any(is_answer_column(c, options) for c in h.cells)] or named
        # A lone "Questions" is a title if a wider header follows; "a, question, b" is prose.
        wide = (h for h in named if h.width > 1)
        return next((h for h in wide if h.line == named[0].line or _plain(h)), named[0])
    return _first_table_line(candidates)


def _first_table_line(candidates: list[_Header]) -> _Header:
    """The first line with at least the usual number of values, which no title has."""
    lines = [h for h in candidates if h.width and not h.cells[0].startswith(("# ", "```"))]
    if not lines:
        return candidates[0]
    top = [h for h in lines if h.line == lines[0].line]
    numbered = {h.delimiter for h in lines if h.line == top[0].line + 1 and h.cells[0].isdecimal()}
    for h in top:  # pandas leaves the column of row numbers without a name
        if h.delimiter in numbered and not h.cells[0] and all(h.cells[1:]):
            return h
    if (widest := max(top, key=lambda h: h.width)).width > 1 and all(
        map(str.isidentifier, widest.cells)
    ):
        return widest  # whatever the cells below hold, such as boards with many lines
    filled = {h.line for h in lines}
    shapes = Counter((h.delimiter, h.width) for h in lines if h.width > 1)
    if shapes.total() > len(filled) / 3:
        delimiter, usual = max(shapes, key=shapes.__getitem__)
        return next(h for h in lines if h.delimiter == delimiter and h.width >= usual)
    is_title = widest.line + 1 not in filled and " " in widest.cells[0].strip()
    return next((h for h in lines if is_title and h.line > widest.line), widest)


def _doubt(head: str, header: _Header) -> str:
    """Why the table could also start elsewhere, so that rows would be lost or made up."""
    above = _above(head, header)
    # Above a single column, only an empty line tells a title from a value.
    is_title = header.width == len(above) == 1 and above[0].line < header.line - 1
    if not is_title and (row := next((h for h in above if h.width >= header.width), None)):
        return (
            f"this looks like the header, but line {row.line} has as many values; delete the "
            "lines above the header, or name the prompt's column in data.prompt_key"
        )
    below = [line for line in _top(head)[header.line :] if line.strip()]
    for delimiter in DELIMITERS if header.width == 1 and below else ():
        first, *rest = (_split(0, line, delimiter) for line in below)
        is_table = all(len(row.cells) == len(first.cells) for row in rest)
        if first.width > 1 and _plain(first) and rest and is_table:
            return (
                f"{excerpt(header.cells[0])} could be the only column, or a title above the "
                f"columns {excerpt(below[0])}; set data.prompt_key to one of those, or put double "
                f"quotes around cells that contain {delimiter!r}"
            )
    return ""


def _top(head: str) -> list[str]:
    return head.split("\n", HEADER_WITHIN)[:HEADER_WITHIN]


def _above(head: str, header: _Header) -> list[_Header]:
    """The lines above the header that are neither empty nor comments."""
    lines = enumerate(_top(head)[: header.line - 1], 1)
    rows = (_split(n, line, header.delimiter) for n, line in lines if not _NO_ROW.match(line))
    return [row for row in rows if row.width]


def _split(number: int, line: str, delimiter: str) -> _Header:
    return _Header(number, delimiter, next(csv.reader([line], delimiter=delimiter)))


def _names_prompt(header: _Header, options: ReadOptions) -> bool:
    return any(is_prompt_column(cell, options) for cell in header.cells)


def _plain(header: _Header) -> bool:
    return all(re.fullmatch(r"(\w+( \w+)?)?", cell) for cell in header.cells)


def _column_names(file: DataFile, header: _Header) -> list[str]:
    names = [cell.strip().strip('"') or f"column_{i}" for i, cell in enumerate(header.cells, 1)]
    if twice := [name for name, count in Counter(names).items() if count > 1]:
        raise DataError(
            f"{file.name}, line {header.line}: two columns are named {excerpt(twice[0])}; "
            "the header must give each column its own name"
        )
    return names


def _dialect(head: str, header: _Header) -> dict[str, Any]:
    padded = len(header.cells) > 1 and all(cell.startswith(" ") for cell in header.cells[1:])
    dialect = {"delimiter": header.delimiter, "skipinitialspace": padded, "strict": True}
    if header.delimiter != "\t":
        return dialect
    try:
        list(csv.reader(islice(io.StringIO(head), header.line, None), delimiter="\t", strict=True))
    except csv.Error as e:
        if "expected after" in str(e):  # "Bonjour" means...: this TSV does not quote its cells
            return {**dialect, "quoting": csv.QUOTE_NONE}
    return dialect


def _cells(
    lines: Iterable[str | BadRow], offset: int, dialect: dict[str, Any], options: ReadOptions
) -> Iterator[tuple[int, list[str] | BadRow]]:
    """Each row with the line on which it starts."""
    last = offset

    def count(line: str | BadRow) -> str:
        nonlocal last
        last += 1
        if isinstance(line, BadRow):
            raise line
        if len(line) > options.max_row_bytes:  # it has images
            csv.field_size_limit(max(csv.field_size_limit(), len(line)))
        return line

    reader = csv.reader(map(count, lines), **dialect)
    while True:
        first = last + 1
        try:
            yield first, next(reader)
        except StopIteration:
            return
        except BadRow as e:
            yield first, e
        except csv.Error as e:
            problem = f'unbalanced quotes up to line {last}; write a quote inside a cell as ""'
            if "field limit" in str(e):
                problem = f"{options.too_large()}, or a closing quote is missing"
            yield first, BadRow(problem)
