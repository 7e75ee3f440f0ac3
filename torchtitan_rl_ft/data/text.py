"""Opens data files. The name says how a file is compressed, and `data.encoding` how its text is
encoded."""

from __future__ import annotations

import bz2
import codecs
import contextlib
import gzip
import io
import lzma
from collections.abc import Callable, Generator, Iterator
from functools import partial
from pathlib import Path
from typing import IO, Any

import pyarrow as pa

from torchtitan_rl_ft.data.image_files import EMBEDDED, MAX_EMBEDDED_CHARS
from torchtitan_rl_ft.data.records import BadRow, DataError, DataFile, ReadOptions, excerpt

HEAD_BYTES = 1 << 20
"""How much of a file is read to tell its format."""

# Not `fsspec.open`, which takes a zstd file that is cut off for a shorter one.
COMPRESSIONS: dict[str, Callable[[Path], Any]] = {
    ".gz": gzip.open,
    ".gzip": gzip.open,
    ".bz2": bz2.open,
    ".xz": lzma.open,
    ".zst": partial(pa.input_stream, compression="zstd"),
}
ENCODING_ADVICE = (
    'save the file as UTF-8, or set data.encoding to its encoding, such as "cp1252", "gbk" or '
    '"utf-16"'
)
_TOO_MUCH_EMBEDDED = (
    f"the row's images exceed the limit of {MAX_EMBEDDED_CHARS >> 20} MiB of Base64; store them "
    "as files"
)


def open_bytes(path: Path) -> Any:
    """The decompressed content."""
    return COMPRESSIONS.get(path.suffix.lower(), partial(open, mode="rb"))(path)


@contextlib.contextmanager
def open_text(file: DataFile, encoding: str) -> Generator[IO[str]]:
    """Raises DataError if the block reads bytes that are not valid in `encoding`."""
    try:
        with io.TextIOWrapper(open_bytes(file.path), encoding) as text:
            yield text
    except UnicodeError as e:
        line, near = _first_undecodable(file.path, encoding)
        raise DataError(
            f"{file.name}, line {line}: not {encoding} text{near}; {ENCODING_ADVICE}"
        ) from e


def _first_undecodable(path: Path, encoding: str) -> tuple[int, str]:
    """The line, and its start for a message. A stream's error only has the place in its buffer."""
    with (
        io.TextIOWrapper(open_bytes(path), encoding, "replace") as marked,
        io.TextIOWrapper(open_bytes(path), encoding, "ignore") as unmarked,
        contextlib.suppress(UnicodeError),  # "utf-16" refuses a file without a byte order mark
    ):
        for number, line in enumerate(marked, 1):
            if line != unmarked.readline():
                return number, f" near {excerpt(line[max(0, line.find(chr(0xFFFD)) - 30) :])}"
    return 1, ""


def refuse_utf8(file: DataFile, encoding: str) -> None:
    """Raises DataError if `encoding` would garble a UTF-8 file. The key applies to all files of a
    job, and an encoding such as cp1252 accepts nearly any bytes."""
    if codecs.lookup(encoding).name.startswith("utf-8"):
        return
    with (
        io.TextIOWrapper(open_bytes(file.path), "utf-8") as text,
        contextlib.suppress(UnicodeDecodeError),
    ):
        if all(map(str.isascii, iter(partial(text.read, HEAD_BYTES), ""))):
            return
        raise DataError(
            f'{file.name} is UTF-8, which data.encoding = "{encoding}" would garble; save all text '
            "files of the job as UTF-8, and unset the key"
        )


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
        yield BadRow(_TOO_MUCH_EMBEDDED) if len(line) > limit else options.too_large()
        if not options.skip_bad_rows:
            return
        while line and not line.endswith("\n"):
            line = text.readline(limit)
