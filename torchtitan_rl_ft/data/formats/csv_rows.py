"""Rows of CSV and TSV files as spreadsheets save them. Every cell stays text.

The standard library's reader is used because Arrow's counts rows, not lines, and a cell may
span lines.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import IO, Any, NamedTuple

from torchtitan_rl_ft.data.layout import is_answer_column, is_prompt_column
from torchtitan_rl_ft.data.records import BadRow, DataError, DataFile, ReadOptions, Record, excerpt
from torchtitan_rl_ft.data.text import bounded_lines

DELIMITERS = ",\t;|"
HEADER_WITHIN = 50  # lines
_NO_ROW = re.compile(r'# |```|"?sep=."?$')
_SPREADSHEET_PADDING = " \t\n\xa0\x1a"
_EDGE = f"[{DELIMITERS}]"
_QUOTED = rf'(?:^|(?<={_EDGE})|(?<={_EDGE} ))"(?:[^"]+|"")*+"(?={_EDGE}|$)'
_RECORD = re.compile(rf'^(?:[^"\n]+|{_QUOTED}|")*+', re.MULTILINE)
"""A line, with those into which its quoted cells run on, whichever the delimiter is."""

Cells = Iterator[tuple[int, list[str] | BadRow]]
"""Each row with the line on which it starts."""


class Header(NamedTuple):
    line: int
    last_line: int
    delimiter: str
    cells: list[str]

    @property
    def width(self) -> int:
        return sum(bool(cell.strip()) for cell in self.cells)


def read_csv(
    file: DataFile, text: IO[str], head: str, options: ReadOptions, warnings: list[str]
) -> Iterator[Record]:
    csv.field_size_limit(max(csv.field_size_limit(), options.max_row_bytes, len(head)))
    top = _top(head)
    header = _find_header(file, top, options)
    if problem := _doubt(top, header, options):
        raise DataError(f"{file.name}, line {header.line}: {problem}")
    if _above(top, header) and not _names_prompt(header, options):
        warnings.append(f"{file.name}: line {header.line} is the header; lines above are ignored")
    return as_rows(file, header, cells_below(header, text, head, options), warnings)


def as_rows(file: DataFile, header: Header, below: Cells, warnings: list[str]) -> Iterator[Record]:
    names = _column_names(file, header)
    last_named = max((i for i, cell in enumerate(header.cells, 1) if cell.strip()), default=0)
    short: list[int] = []
    for number, cells in below:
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


def _find_header(file: DataFile, top: dict[int, str], options: ReadOptions) -> Header:
    """The first line of the table's width that names a prompt column. Titles may precede it."""
    delimiters = "\t" + DELIMITERS if ".tsv" in file.path.suffixes else DELIMITERS
    if declared := re.fullmatch(r'"?sep=(.)"?', top[1]):
        delimiters, top = declared[1], top | {1: ""}
    candidates = [_split(n, line, d) for n, line in top.items() for d in delimiters]
    named = [h for h in candidates if _names_prompt(h, options) and not _is_value(h, candidates)]
    if options.whole_rows:  # no header has to name one, and "text" may be a row's value
        named = [
            h
            for h in named
            if "prompt" in h.cells or all(row.width < h.width for row in _above(top, h))
        ]
    if named:
        # "Questions, week 3" is a title if "question,answer" follows.
        named = [h for h in named if any(is_answer_column(c, options) for c in h.cells)] or named
        # A lone "Questions" is a title if a wider header follows; "a, question, b" is prose.
        wide = (h for h in named if h.width > 1)
        return next((h for h in wide if h.line == named[0].line or _plain(h)), named[0])
    return _first_table_line(candidates)


def _is_value(line: Header, candidates: list[Header]) -> bool:
    """Whether a delimiter only happens to be in a row's text, as in "Fill | Input | Output"."""
    filled = [h for h in candidates if h.width]
    above = [h for h in filled if h.line < line.line]
    if not above or _plain(line) or len(line.cells) == 1:
        return False
    shapes = {(h.delimiter, len(h.cells)) for h in above if h.line == above[-1].line}
    others = (h for h in filled if h.line == line.line and h.delimiter != line.delimiter)
    if any(len(h.cells) > 1 and (h.delimiter, len(h.cells)) in shapes for h in others):
        return True  # it continues the table above it
    below = [h for h in filled if h.line > line.line and h.delimiter == line.delimiter]
    return sum(len(h.cells) > 1 for h in below) <= len(below) / 2


def _first_table_line(candidates: list[Header]) -> Header:
    """The first line with at least the usual number of values, which no title has."""
    lines = [h for h in candidates if h.width and not h.cells[0].startswith(("# ", "```"))]
    if not lines:
        return candidates[0]
    top = [h for h in lines if h.line == lines[0].line]
    after = top[0].last_line + 1
    numbered = {h.delimiter for h in lines if h.line == after and h.cells[0].isdecimal()}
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
    is_title = after not in filled and " " in widest.cells[0].strip()
    return next((h for h in lines if is_title and h.line > widest.line), widest)


def _doubt(top: dict[int, str], header: Header, options: ReadOptions) -> str:
    """Why the table could also start elsewhere, so that rows would be lost or made up."""
    above = _above(top, header)
    # Above a single column, only an empty line tells a title from a value.
    is_title = header.width == len(above) == 1 and above[0].last_line < header.line - 1
    if not is_title and (row := next((h for h in above if h.width >= header.width), None)):
        return (
            f"this looks like the header, but line {row.line} has as many values; delete the "
            "lines above the header, or name the prompt's column in data.prompt_key"
        )
    below = [line for n, line in top.items() if n > header.line and line.strip()]
    may_be_title = header.width == 1 or not _plain(header)
    for delimiter in DELIMITERS if may_be_title and below else ():
        first, *rest = (_split(0, line, delimiter) for line in below)
        if first.cells == header.cells or not _plain(first):
            continue
        if _names_prompt(header, options) and _names_prompt(first, options):
            return (
                f"this line and the next one, {excerpt(below[0])}, both look like the header; "
                "delete a title above the header, or name the prompt's column in data.prompt_key"
            )
        is_table = all(len(row.cells) == len(first.cells) for row in rest)
        if header.width == 1 and first.width > 1 and rest and is_table:
            return (
                f"{excerpt(header.cells[0])} could be the only column, or a title above the "
                f"columns {excerpt(below[0])}; set data.prompt_key to one of those, or put double "
                f"quotes around cells that contain {delimiter!r}"
            )
    return ""


def _top(head: str) -> dict[int, str]:
    """The lines that may be the header, by number. None begins inside a quoted cell."""
    top, number = {}, 1
    for record in _RECORD.finditer(head):
        top[number] = record[0]
        if (number := number + 1 + record[0].count("\n")) > HEADER_WITHIN:
            break
    return top


def _above(top: dict[int, str], header: Header) -> list[Header]:
    """The lines above the header that are neither empty nor comments."""
    lines = ((n, line) for n, line in top.items() if n < header.line)
    rows = (_split(n, line, header.delimiter) for n, line in lines if not _NO_ROW.match(line))
    return [row for row in rows if row.width]


def _split(number: int, line: str, delimiter: str) -> Header:
    cells = next(csv.reader([line.replace("\n", " ")], delimiter=delimiter))
    return Header(number, number + line.count("\n"), delimiter, cells)


def _names_prompt(header: Header, options: ReadOptions) -> bool:
    return any(is_prompt_column(cell, options) for cell in header.cells)


def _plain(header: Header) -> bool:
    return all(re.fullmatch(r"(\w+( \w+)?)?", cell) for cell in header.cells)


def _column_names(file: DataFile, header: Header) -> list[str]:
    names = [cell.strip().strip('"') or f"column_{i}" for i, cell in enumerate(header.cells, 1)]
    if twice := [name for name, count in Counter(names).items() if count > 1]:
        raise DataError(
            f"{file.name}, line {header.line}: two columns are named {excerpt(twice[0])}; "
            "the header must give each column its own name"
        )
    return names


def _dialect(head: str, header: Header) -> dict[str, Any]:
    padded = len(header.cells) > 1 and all(cell.startswith(" ") for cell in header.cells[1:])
    dialect = {"delimiter": header.delimiter, "skipinitialspace": padded, "strict": True}
    if header.delimiter != "\t":
        return dialect
    below = islice(io.StringIO(head), header.last_line, None)
    try:
        list(csv.reader(below, delimiter="\t", strict=True))
    except csv.Error as e:
        if "expected after" in str(e):  # "Bonjour" means...: this TSV does not quote its cells
            return {**dialect, "quoting": csv.QUOTE_NONE}
    return dialect


def cells_below(header: Header, text: IO[str], head: str, options: ReadOptions) -> Cells:
    last = header.last_line
    lines = islice(bounded_lines(text, options), last, None)

    def count(line: str | BadRow) -> str:
        nonlocal last
        last += 1
        if isinstance(line, BadRow):
            raise line
        if len(line) > options.max_row_bytes:  # it has images
            csv.field_size_limit(max(csv.field_size_limit(), len(line)))
        return line

    reader = csv.reader(map(count, lines), **_dialect(head, header))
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
