"""Finds a CSV file's header as releases up to 0.5.0 did, also where they took the wrong line.

This is a copy on purpose: a better rule in task/data/formats/csv_header.py must not change a run's
rows.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from itertools import islice

from torchtitan_rl_ft.task.data.formats.csv_header import Header
from torchtitan_rl_ft.task.data.layout import is_prompt_column
from torchtitan_rl_ft.task.data.records import DataFile, ReadOptions


def find_header(file: DataFile, head: str, options: ReadOptions) -> Header:
    """Choose the header and the delimiter among the first 50 lines. A line that names a prompt
    column wins."""
    csv.field_size_limit(max(csv.field_size_limit(), options.max_row_bytes, len(head)))
    lines = head.split("\n", 50)[:50]
    delimiters = "\t,;|" if ".tsv" in file.path.suffixes else ",\t;|"
    declared = re.fullmatch(r'"?sep=(.)"?', lines[0])
    if declared:
        delimiters, lines[0] = declared[1], ""
    candidates = [
        Header(number, number, d, next(csv.reader([line], delimiter=d)))
        for number, line in enumerate(lines, 1)
        for d in delimiters
    ]
    named = [h for h in candidates if any(is_prompt_column(cell, options) for cell in h.cells)]
    if options.whole_rows:
        named = [h for h in named if "prompt" in h.cells or not _has_rows_above(head, h)]
    if named:
        wide = (h for h in named if h.width > 1)
        return next((h for h in wide if h.line == named[0].line or _plain(h)), named[0])
    return _first_table_line(candidates)


def _first_table_line(candidates: list[Header]) -> Header:
    """Guess the header of a file without a known column name, and skip a title above it."""
    lines = [h for h in candidates if h.width and not h.cells[0].startswith(("# ", "```"))]
    if not lines:
        return candidates[0]
    widest = max((h for h in lines if h.line == lines[0].line), key=lambda h: h.width)
    if widest.width > 1 and all(map(str.isidentifier, widest.cells)):
        return widest
    filled = {h.line for h in lines}
    shapes = Counter((h.delimiter, h.width) for h in lines if h.width > 1)
    if shapes.total() > len(filled) / 3:
        delimiter, usual = max(shapes, key=shapes.__getitem__)
        return next(h for h in lines if h.delimiter == delimiter and h.width >= usual)
    is_title = widest.line + 1 not in filled and " " in widest.cells[0].strip()
    return next((h for h in lines if is_title and h.line > widest.line), widest)


def _has_rows_above(head: str, header: Header) -> bool:
    """Whether a line above the candidate is at least as full, so that the candidate is itself a
    row."""
    above = csv.reader(islice(io.StringIO(head), header.line - 1), delimiter=header.delimiter)
    return any(sum(map(bool, cells)) >= sum(map(bool, header.cells)) for cells in above)


def _plain(header: Header) -> bool:
    """Whether every cell looks like a column's name: at most two words."""
    return all(re.fullmatch(r"(\w+( \w+)?)?", cell) for cell in header.cells)
