"""Text files: compression, encoding, and lines of bounded length."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import pyarrow as pa

from torchtitan_rl_ft.data.image_files import EMBEDDED, MAX_EMBEDDED_CHARS
from torchtitan_rl_ft.data.records import BadRow, DataError, DataFile, ReadOptions

UNDECODABLE = (
    "the text is not valid Unicode; save the file as UTF-8, or name its encoding in data.encoding"
)
TOO_MUCH_EMBEDDED = (
    f"the row's images exceed the limit of {MAX_EMBEDDED_CHARS >> 20} MiB of Base64; store them "
    "as files"
)
_BOMS = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),  # starts like UTF-16's
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
    ((codecs.BOM_UTF8,), "utf-8-sig"),
)


def open_bytes(path: Path) -> Any:
    """The decompressed content. The first bytes decide the compression, not the name."""
    with open(path, "rb") as f:
        magic = f.read(6)
    for start, module in ((b"\x1f\x8b", gzip), (b"BZh", bz2), (b"\xfd7zXZ", lzma)):
        if magic.startswith(start):
            return module.open(path, "rb")
    if magic.startswith(b"\x28\xb5\x2f\xfd"):
        return pa.input_stream(path, compression="zstd")
    return open(path, "rb")


def open_text(path: Path, encoding: str) -> IO[str]:
    """Undecodable bytes become lone surrogates, so that the row that has them can be named."""
    return io.TextIOWrapper(open_bytes(path), encoding, errors="surrogateescape")


def detect_encoding(file: DataFile, head: bytes, given: str, warnings: list[str]) -> str:
    """The encoding of a file that starts with `head`. Raises DataError if it is not text."""
    for marks, encoding in _BOMS:
        if head.startswith(marks):
            return encoding
    if given:
        return given
    if re.match(rb"([^\0]\0){2}", head):
        return "utf-16-le"
    if re.match(rb"(\0[^\0]){2}", head):
        return "utf-16-be"
    if b"\0" in head[:32]:
        raise DataError(f"{file.name}: not a JSONL, JSON, CSV, TSV, Parquet or Arrow file")
    text = codecs.getincrementaldecoder("utf-8")("surrogateescape").decode(head)
    # Western text has isolated accents; long runs of high bytes mean another script.
    if not text.isascii() and not re.search("[^\0-\x7f\udc80-\udcff]|[\udc80-\udcff]{4}", text):
        warnings.append(
            f"{file.name}: not UTF-8, read as Windows-1252; set data.encoding if that is wrong"
        )
        return "cp1252"
    return "utf-8"


def bounded_lines(text: IO[str], options: ReadOptions) -> Iterator[str | BadRow]:
    """One item per line. A line past the size limit is never held in memory, and ends the
    reading unless bad rows are skipped."""
    limit = options.max_row_bytes + 1
    while line := text.readline(limit):
        fits = len(line) < limit or line.endswith("\n")
        if not fits and EMBEDDED.search(line):
            line += text.readline(MAX_EMBEDDED_CHARS)
            fits = len(line) < limit + MAX_EMBEDDED_CHARS
        if fits:
            yield line.lstrip("\ufeff")  # concatenated files keep their byte order marks
            continue
        yield BadRow(TOO_MUCH_EMBEDDED) if len(line) > limit else options.too_large()
        if not options.skip_bad_rows:
            return
        while line and not line.endswith("\n"):
            line = text.readline(limit)
