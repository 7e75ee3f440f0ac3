"""Choose the reader for a file, by its content first and its name second."""

from __future__ import annotations

import lzma
import re
import zlib
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa

from torchtitan_rl_ft.base.limits import TOO_DEEP, is_too_deep
from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.task.data.formats.arrow_rows import MAGIC, read_arrow
from torchtitan_rl_ft.task.data.formats.csv_rows import read_csv
from torchtitan_rl_ft.task.data.formats.json_rows import looks_like_json, read_json
from torchtitan_rl_ft.task.data.records import (
    BadRow,
    DataError,
    DataFile,
    ImageRule,
    ReadOptions,
    Record,
)
from torchtitan_rl_ft.task.data.text import (
    COMPRESSIONS,
    ENCODING_ADVICE,
    HEAD_BYTES,
    open_bytes,
    open_text,
    refuse_utf8,
)
from torchtitan_rl_ft.task.data.values import decode

FORMATS = {
    **dict.fromkeys((".parquet", ".pq"), "Parquet"),
    **dict.fromkeys((".arrow", ".feather"), "Arrow"),
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), "JSON"),
    **dict.fromkeys((".csv", ".tsv"), "CSV"),
}
_READ_ERRORS = (OSError, EOFError, UnicodeError, zlib.error, lzma.LZMAError, pa.ArrowException)
_NOT_DATA = {
    rb"version https://git-lfs": "a Git LFS pointer, not the data; run `git lfs pull`",
    rb"(?i)\s*<(!doctype|html)": "an HTML page, not the data; download the raw file",
    rb"PK\x03\x04|\xd0\xcf\x11\xe0": "an Excel workbook or zip archive; save as CSV, or unpack it",
    rb"(?s).{257}ustar[ ]*\0": "a tar archive; unpack it",
    rb"\x1f\x8b|BZh\d1AY&SY|\xfd7zXZ|\x28\xb5\x2f\xfd": "compressed, but its name does not say "
    "so; add .gz, .bz2, .xz or .zst to the name, or unpack it",
}


def data_suffix(path: Path) -> str:
    """`.jsonl` for `a.JSONL.gz`; empty if the name is not that of a data file."""
    name = Path(path.name.lower())
    suffix = Path(name.stem).suffix if name.suffix in COMPRESSIONS else name.suffix
    return suffix if suffix in FORMATS else ""


def is_columnar(file: DataFile) -> bool:
    return file.kind == "table" or FORMATS.get(data_suffix(file.path)) in ("Parquet", "Arrow")


def read_records(file: DataFile, options: ReadOptions, warnings: list[str]) -> Iterator[Record]:
    """Every row of a file, good or bad. Raises DataError if the file as a whole is unreadable."""
    try:
        if options.guess_text and file.kind:
            yield from _object_rows(file, options)
        elif options.guess_text:
            yield from from_upgrade("text_files:read")(file, options, warnings)
        else:
            for record in (_object_rows if file.kind else _read)(file, options):
                yield record._replace(row=_too_deep()) if is_too_deep(record.row) else record
    except (*_READ_ERRORS, MemoryError) as e:
        raise DataError(f"{file.name} cannot be read: {_reason(file, e)}") from e


def _too_deep() -> BadRow:
    return BadRow(f"the row is {TOO_DEEP}; store that value as text")


def _object_rows(file: DataFile, options: ReadOptions) -> Iterator[Record]:
    with open(file.path, "rb") as lines:
        for number, forms in enumerate(map(decode, lines), 1):
            row, types = forms[:2] if options.images.rule is ImageRule.AUTO else forms[-2:]
            yield Record(number, row, "row", types)


def _reason(file: DataFile, error: Exception) -> str:
    # Parquet's decoders report a failed allocation as an OSError.
    if isinstance(error, MemoryError) or re.search("(?i)alloc|out of memory", str(error)):
        return "there is not enough memory; allow the job more, or remove the largest columns"
    reason = getattr(error, "strerror", None)
    if reason:
        return reason
    reason = f"it is damaged or cut off ({str(error).strip()})"
    suffix = file.path.suffix
    if suffix.lower() in COMPRESSIONS:
        reason += f"; if it is not compressed, remove {suffix} from its name"
    return reason


def _read(file: DataFile, options: ReadOptions) -> Iterator[Record]:
    with open(file.path, "rb") as f:
        start = f.read(8)
    if not start.startswith(MAGIC):  # in a.parquet.gzip, only the columns are compressed
        with open_bytes(file.path) as f:
            start = f.read(HEAD_BYTES)
    if start.startswith(MAGIC):
        yield from read_arrow(file, start, options.images, limits=options)
        return
    named = text_format(file, start)
    encoding = options.encoding or "UTF-8"
    refuse_utf8(file, encoding)
    with open_text(file, encoding) as text:
        head = text.read(HEAD_BYTES).lstrip("\ufeff")
    if "\0" in head[:4]:
        raise DataError(
            f"{file.name} is neither {encoding} text nor Parquet or Arrow; {ENCODING_ADVICE}"
        )
    with open_text(file, encoding) as text:
        if named == "JSON" or looks_like_json(head):
            yield from read_json(file, text, head, options)
        else:
            yield from read_csv(file, text, head, options)


def text_format(file: DataFile, start: bytes) -> str:
    """The format that a file's name suggests. Raises DataError if a file that begins with `start`
    cannot be data in text."""
    for pattern, what in _NOT_DATA.items():
        if re.match(pattern, start):
            raise DataError(f"{file.name} is {what}")
    named = FORMATS.get(data_suffix(file.path), "CSV")
    if named not in ("JSON", "CSV") and not looks_like_json(start.decode(errors="replace")):
        raise DataError(f"{file.name} is {f'not in {named} format' if start else 'empty'}")
    return named
