"""Rows of CSV and TSV files as spreadsheets save them. Every cell stays text.

The standard library's reader is used because Arrow's counts rows, not lines, and a cell may
span lines.
"""

from __future__ import annotations

import csv
import io
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import IO, Any

from torchtitan_rl_ft.base.limits import MAX_EMBEDDED_CHARS, MAX_ROW_BYTES
from torchtitan_rl_ft.task.data.formats.csv_header import Header, find_header
from torchtitan_rl_ft.task.data.records import (
    BadRow,
    DataError,
    DataFile,
    ReadOptions,
    Record,
    excerpt,
)
from torchtitan_rl_ft.task.data.text import bounded_lines

_SPREADSHEET_PADDING = " \t\n\xa0\x1a"

Cells = Iterator[tuple[int, list[str] | BadRow]]
"""Each row with the line on which it starts."""


class _Unread(BadRow):
    """Reading has stopped within a row, perhaps within a quoted cell."""


def read_csv(file: DataFile, text: IO[str], head: str, options: ReadOptions) -> Iterator[Record]:
    """Only a row that is read to its end can be skipped, or else the lines of its cells would pass
    for rows. So a low `max_row_bytes` does not apply here. Raises DataError."""
    options = replace(options, max_row_bytes=max(options.max_row_bytes, MAX_ROW_BYTES))
    csv.field_size_limit(max(csv.field_size_limit(), options.max_row_bytes))
    header = find_header(file, head, options)
    if header:
        for record in as_rows(file, header, cells_below(header, text, head, options)):
            if isinstance(record.row, _Unread):
                raise DataError(f"{file.name}, line {record.number}: {record.row}")
            yield record


def as_rows(file: DataFile, header: Header, below: Cells) -> Iterator[Record]:
    names, last_named = _column_names(file, header), header.extent
    for number, cells in below:
        if isinstance(cells, BadRow):
            yield Record(number, cells)
        elif not is_row(cells, header):
            continue
        elif len(cells) < last_named or any(cell.strip() for cell in cells[len(names) :]):
            remedy = (
                f"add a {header.delimiter!r} for each empty cell, and put double quotes around "
                "cells with line breaks"
                if len(cells) < last_named
                else f"put double quotes around cells that contain {header.delimiter!r}"
            )
            count = f"{len(cells)} cell{'s' * (len(cells) > 1)}"
            yield Record(number, BadRow(f"{count}, but the header has {len(names)}; {remedy}"))
        else:
            width = len(names) if any(cells[last_named:]) else last_named
            yield Record(number, dict(zip(names, cells[:width], strict=False)))


def is_row(cells: list[str], header: Header) -> bool:
    """Whether a line is neither empty, nor the header again, nor a Markdown fence."""
    return cells not in (header.cells, ["```"]) and bool("".join(cells).strip(_SPREADSHEET_PADDING))


def _column_names(file: DataFile, header: Header) -> list[str]:
    names = [cell.strip().strip('"') or f"column_{i}" for i, cell in enumerate(header.cells, 1)]
    twice = [name for name, count in Counter(names).items() if count > 1]
    if twice:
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
    last, size = header.last_line, 0
    lines = islice(bounded_lines(text, options), last, None)

    def count(line: str | BadRow) -> str:
        nonlocal last, size
        last += 1
        if isinstance(line, BadRow):
            raise line
        size = size + len(line)
        if size > options.max_row_bytes + MAX_EMBEDDED_CHARS:
            raise options.too_large()
        if len(line) > options.max_row_bytes:  # it has images
            csv.field_size_limit(max(csv.field_size_limit(), len(line)))
        return line

    reader = csv.reader(map(count, lines), **_dialect(head, header))
    while True:
        first, size = last + 1, 0
        try:
            yield first, next(reader)
        except StopIteration:
            return
        except BadRow as e:
            yield first, _Unread(str(e))
        except csv.Error as e:
            if "field limit" in str(e):
                yield first, _Unread(f"{options.too_large()}, or a closing quote is missing")
            else:
                problem = f'unbalanced quotes up to line {last}; write a quote inside a cell as ""'
                yield first, BadRow(problem)
