"""Reads data files as releases up to 0.5.0 did, so that their runs keep their rows.

Those releases guessed each file's compression and encoding, took a doubtful line for the header,
and dropped rows of totals. A run with `data.guess_text` goes on so. A copy of the rows would not
do, because mirrors and runs before 0.4.0 have none.

The search for the header is a copy on purpose: a better rule in task/data/formats/csv_header.py
must not change a run's rows.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.task.data import formats
from torchtitan_rl_ft.task.data.formats import csv_rows, json_rows
from torchtitan_rl_ft.task.data.formats.arrow_rows import MAGIC, read_arrow
from torchtitan_rl_ft.task.data.formats.csv_header import Header
from torchtitan_rl_ft.task.data.layout import is_prompt_column
from torchtitan_rl_ft.task.data.records import DataFile, ReadOptions, Record
from torchtitan_rl_ft.task.data.text import COMPRESSIONS, HEAD_BYTES

_COMPRESSED = {b"\x1f\x8b": ".gz", b"BZh": ".bz2", b"\xfd7zXZ": ".xz", b"\x28\xb5\x2f\xfd": ".zst"}
_BOMS = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),  # starts like UTF-16's
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
    ((codecs.BOM_UTF8,), "utf-8-sig"),
)
_TOTAL = re.compile(r"(grand |sub)?totals?:?", re.IGNORECASE)


def read(file: DataFile, options: ReadOptions, warnings: list[str]) -> Iterator[Record]:
    """Yield a file's records, with the guesses of those releases. Each guess that may be wrong is
    added to `warnings`."""
    with _open_bytes(file.path) as f:
        start = f.read(HEAD_BYTES)
    if start.startswith(MAGIC):
        yield from read_arrow(file, start, options.images)
        return
    named = formats.text_format(file, start)
    encoding = _encoding(file, start, options.encoding, warnings)
    head = re.sub(r"\r\n?", "\n", start.decode(encoding, "replace")).lstrip("\ufeff")
    # Undecodable bytes become lone surrogates, which make only their own row bad.
    with io.TextIOWrapper(_open_bytes(file.path), encoding, "surrogateescape") as text:
        if named == "JSON" or json_rows.looks_like_json(head):
            yield from json_rows.read_json(file, text, head, options)
            return
        header = _find_header(file, head, options)
        below = _without_totals(csv_rows.cells_below(header, text, head, options))
        yield from csv_rows.as_rows(file, header, _filled(header, below))


def _without_totals(rows: csv_rows.Cells) -> csv_rows.Cells:
    for number, cells in rows:
        if not (isinstance(cells, list) and _is_total(*cells)):
            yield number, cells


def _filled(header: Header, rows: csv_rows.Cells) -> csv_rows.Cells:
    """A row with too few cells had empty last columns."""
    extent = header.extent
    for number, cells in rows:
        if isinstance(cells, list) and csv_rows.is_row(cells, header):
            cells += [""] * (extent - len(cells))
        yield number, cells


def _open_bytes(path: Path) -> Any:
    """Open a file, and decompress it if its first bytes say so, whatever its name."""
    with open(path, "rb") as f:
        start = f.read(6)
    suffix = next((s for magic, s in _COMPRESSED.items() if start.startswith(magic)), "")
    return COMPRESSIONS[suffix](path) if suffix else open(path, "rb")


def _encoding(file: DataFile, start: bytes, given: str, warnings: list[str]) -> str:
    """Guess the encoding from the file's `start`. A byte order mark overrules the `given` one."""
    for marks, encoding in _BOMS:
        if start.startswith(marks):
            return encoding
    if given:
        return given
    if re.match(rb"([^\0]\0){2}", start):
        return "utf-16-le"
    if re.match(rb"(\0[^\0]){2}", start):
        return "utf-16-be"
    text = codecs.getincrementaldecoder("utf-8")("surrogateescape").decode(start)
    # Western text has isolated accents; long runs of high bytes mean another script.
    if not text.isascii() and not re.search("[^\0-\x7f\udc80-\udcff]|[\udc80-\udcff]{4}", text):
        warnings.append(
            f"{file.name}: not UTF-8, and read as Windows-1252 because the run began so; if that "
            "garbles the text, start a new run with data.encoding"
        )
        return "cp1252"
    return "utf-8"


def _is_total(first: str = "", *others: str) -> bool:
    """Whether a row's cells are a label such as "Total", followed by no words."""
    return bool(_TOTAL.fullmatch(first)) and not any(map(str.isalpha, "".join(others)))


def _find_header(file: DataFile, head: str, options: ReadOptions) -> Header:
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
