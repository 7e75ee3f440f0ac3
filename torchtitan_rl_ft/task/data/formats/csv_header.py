"""Finds the header of a CSV file, and with it the delimiter.

Each of the first lines is split at each delimiter. The header is the reading with the best
`_evidence`, and the first of equals. The file is refused if a line above it could be a row, or if
it could be a title itself.
"""

from __future__ import annotations

import csv
import re
from itertools import pairwise
from typing import NamedTuple

from torchtitan_rl_ft.task.data.columns import fold
from torchtitan_rl_ft.task.data.layout import is_answer_column, is_prompt_column
from torchtitan_rl_ft.task.data.records import DataError, DataFile, ReadOptions, excerpt

DELIMITERS = ",\t;|"
HEADER_WITHIN = 50  # lines
_COMMENT = re.compile(r'# |```|"?sep=."?$')
_NAME = re.compile(r"#?|[^\W\d][\w.:()/%\[\]-]*( [\w.:()/%\[\]-]+){0,3}")
_NUMBER = re.compile(r"\s*[-+]?\d[\d.,]*\s*")
_EDGE = f"[{DELIMITERS}]"
_QUOTED = rf'(?:^|(?<={_EDGE})|(?<={_EDGE} ))"(?:[^"]+|"")*+(?:"(?={_EDGE}|$)|\Z)'
_RECORD = re.compile(rf'^(?:[^"\n]+|{_QUOTED}|")*+', re.MULTILINE)
"""A line, with those into which its quoted cells run on, whichever the delimiter is."""


class Header(NamedTuple):
    line: int
    last_line: int
    delimiter: str
    cells: list[str]

    @property
    def width(self) -> int:
        return sum(bool(cell.strip()) for cell in self.cells)

    @property
    def extent(self) -> int:
        """The position of the last value."""
        return max((i for i, cell in enumerate(self.cells, 1) if cell.strip()), default=0)


class _Reading(NamedTuple):
    header: Header
    above: list[Header]
    below: list[Header]

    @property
    def neatness(self) -> int:
        return _neatness(self.header)

    @property
    def fits(self) -> bool:
        """Whether most lines below have its delimiter, and no more columns."""
        extent = self.header.extent
        fitting = (r.extent <= extent and len(r.cells) >= min(extent, 2) for r in self.below)
        return 2 * sum(fitting) > len(self.below)

    @property
    def next_stands_out(self) -> bool:
        """Whether the next line has only names, and either no row below it has, or more empty
        lines precede it than there are between rows."""
        after, *rest = self.below
        gap, *gaps = (b.line - a.last_line for a, b in pairwise([self.header, *self.below]))
        is_alone = len(rest) > 1 and not any(map(_neatness, rest))
        return bool(_neatness(after) and rest) and (is_alone or gap > min(gaps))

    @property
    def next_could_be_header(self) -> bool:
        """Whether the next line has a name for each column, and none of them is also a value of
        that column further down."""
        after, *rest = self.below
        others = (row.cells for row in rest if row.cells != after.cells)
        pairs = (pair for cells in others for pair in zip(after.cells, cells, strict=False))
        is_whole = len(after.cells) >= self.header.extent
        repeats = any(name.strip() == value.strip() != "" for name, value in pairs)
        return bool(_neatness(after)) and is_whole and not repeats

    @property
    def heads_numbers(self) -> bool:
        """Whether one of its names has only numbers below it."""
        columns = zip(self.header.cells, *(row.cells for row in self.below), strict=False)
        return len(self.below) > len(self.above) and any(
            name.strip() and all(map(_NUMBER.fullmatch, cells)) for name, *cells in columns
        )

    @property
    def is_below_title(self) -> bool:
        """Whether single values and an empty line precede it."""
        widths = {row.width for row in self.above}
        return widths == {1} and self.above[-1].last_line < self.header.line - 1


def find_header(file: DataFile, head: str, options: ReadOptions) -> Header | None:
    """`head` is the start of the file's text. None if it is empty. Raises DataError."""
    readings = _readings(file, head)
    if not readings:
        return None
    possible = [r for r in readings if _is_possible(r, options)]
    if not possible:
        first = max((r.header for r in readings if not r.above), key=lambda h: h.width)
        raise DataError(
            f"{file.name}, line {first.line}: {excerpt(first.delimiter.join(first.cells))} does "
            "not look like a header; add a line with a short name for each column, or set "
            "data.prompt_key or data.answer_key to one of these"
        )
    best = max(possible, key=lambda r: _evidence(r, options))
    problem = _row_above(best, options) or _rival(best, possible, options)
    if problem:
        # The model would see the prompt's column, which may be an environment's secret.
        keys = "data.answer_key" if options.whole_rows else "data.prompt_key or data.answer_key"
        raise DataError(
            f"{file.name}, line {best.header.line}: {problem}, or name a column of the header in "
            f"{keys}"
        )
    return best.header


def _readings(file: DataFile, head: str) -> list[_Reading]:
    top, number = {}, 1
    for record in _RECORD.finditer(head):
        top[number] = record[0]
        number = number + 1 + record[0].count("\n")
        if number > HEADER_WITHIN:
            break
    delimiters = "\t,;|" if ".tsv" in map(str.lower, file.path.suffixes) else DELIMITERS
    declared = re.fullmatch(r'"?sep=([^"])"?', top[1])
    if declared:
        delimiters, top[1] = declared[1], ""
    split = {d: [_split(n, line, d) for n, line in top.items()] for d in delimiters}
    divided = {h.line for lines in split.values() for h in lines if h.cells[1:]}
    readings = []
    for delimiter, lines in split.items():
        rows = [h for h in lines if h.width and not _COMMENT.match(top[h.line])]
        readings += [
            _Reading(h, [r for r in rows if r.line < h.line], [r for r in rows if r.line > h.line])
            for h in lines
            if h.width and (h.cells[1:] or (delimiter == delimiters[0] and h.line not in divided))
        ]
    return sorted(readings, key=lambda r: r.header.line)


def _split(number: int, line: str, delimiter: str) -> Header:
    cells = next(csv.reader([line.replace("\n", " ")], delimiter=delimiter))
    return Header(number, number + line.count("\n"), delimiter, cells)


def _is_possible(reading: _Reading, options: ReadOptions) -> bool:
    """A header has two of these: a known column, only names, and its place above the table."""
    is_placed = reading.fits or not reading.above
    return _is_known(reading.header, options) + bool(reading.neatness) + is_placed >= 2


def _evidence(reading: _Reading, options: ReadOptions) -> tuple[bool, ...]:
    header, has_names = reading.header, bool(reading.neatness)
    if _is_known(header, options):
        has_answer = has_names and _has_answer(header, options)
        return True, has_answer, reading.fits, has_names and header.width > 1
    is_marked = reading.heads_numbers or (reading.is_below_title and header.width > 1)
    return False, False, reading.fits, is_marked


def _row_above(reading: _Reading, options: ReadOptions) -> str:
    """A title has fewer values than the header. If nothing else tells them apart, it has one."""
    header, is_known = reading.header, _is_known(reading.header, options)
    if is_known and len(reading.above) == 1 and reading.is_below_title:
        return ""
    values = header.width if is_known or reading.heads_numbers else min(header.width, 2)
    for row in reading.above:
        if row.width >= values:
            has = "as many values" if row.width >= header.width else "several values too"
            fill = f", add a {header.delimiter!r} for each empty cell" * (row.width > header.width)
            return (
                f"this could be the header, but line {row.line} has {has}; delete any title above "
                f"the header{fill}"
            )
    return ""


def _rival(reading: _Reading, possible: list[_Reading], options: ReadOptions) -> str:
    """Why the header could be a title above another header."""
    header, below = reading.header, reading.below
    for other in possible if header.width == 1 else ():
        wider = other.header
        if wider.line > header.line and wider.width > 1 and other.neatness and other.fits:
            return (
                f"{excerpt(header.cells[0])} could be the only column, or a title above the "
                f"columns {excerpt(wider.delimiter.join(wider.cells))}; delete the title, put "
                f"double quotes around cells that contain {wider.delimiter!r}"
            )
    is_known = _is_known(header, options)
    is_certain = (is_known and _has_answer(header, options)) or reading.heads_numbers
    if not below or is_certain or _is_named(header, options):
        return ""
    after = below[0]
    looks_better = _neatness(after) > reading.neatness
    looks_alike = reading.next_stands_out
    if is_known:
        looks_alike = header.width == 1 and _is_known(after, options)
    elif not options.has_begun:
        looks_alike |= reading.next_could_be_header
    if after.cells != header.cells and (looks_better or looks_alike):
        return (
            f"this line and the next one, {excerpt(after.delimiter.join(after.cells))}, both look "
            "like the header; delete any title above the header"
        )
    return ""


def _neatness(header: Header) -> int:
    """3 for identifiers, 2 for names of a few words, 1 for names after ", ", and otherwise 0."""
    cells = [cell.rstrip() for cell in header.cells]
    if all(cell.isidentifier() for cell in cells if cell):
        return 3
    if all(map(_NAME.fullmatch, cells)):
        return 2
    return int(header.delimiter == "," and all(_NAME.fullmatch(cell.strip()) for cell in cells))


def _is_known(header: Header, options: ReadOptions) -> bool:
    """Whether it has the prompt's column, or one that a key names. An environment needs no prompt,
    and a word such as "text" may be a value of its rows."""
    if _is_named(header, options):
        return True
    has_prompt = any(is_prompt_column(cell, options) for cell in header.cells)
    if has_prompt and options.whole_rows:
        return "prompt" in map(fold, header.cells) or _has_answer(header, options)
    return has_prompt


def _is_named(header: Header, options: ReadOptions) -> bool:
    if options.prompt_template or options.prompt_key not in ("", "none"):
        return any(is_prompt_column(cell, options) for cell in header.cells)
    return options.answer_key not in ("", "none") and _has_answer(header, options)


def _has_answer(header: Header, options: ReadOptions) -> bool:
    return any(is_answer_column(cell, options) for cell in header.cells)
