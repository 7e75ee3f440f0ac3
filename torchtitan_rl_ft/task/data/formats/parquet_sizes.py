"""Refuses a Parquet file that would take too much memory, before Arrow decodes it.

Arrow needs several times the size of a page, and gives no access to pages. So those that are large
enough to hold an oversized cell are measured here. Ordinary files have none.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pyarrow as pa

from torchtitan_rl_ft.base.limits import MAX_EMBEDDED_CHARS, MIB
from torchtitan_rl_ft.task.data.records import DataError, DataFile, ReadOptions
from torchtitan_rl_ft.task.data.text import require_expansion

# The numbers of parquet.thrift.
_KIND, _EXPANDED, _STORED = 1, 2, 3
_HEADER_OF_KIND = {0: 5, 2: 7, 3: 8}
_DATA, _DICTIONARY, _PLAIN = 0, 2, 0
_STREAMED = ("GZIP", "BROTLI", "ZSTD")


def require_sizes(file: DataFile, source: Any, metadata: Any, options: ReadOptions) -> None:
    """Raises DataError."""
    largest, total = max(options.max_row_bytes, MAX_EMBEDDED_CHARS), 0
    for group in map(metadata.row_group, range(metadata.num_row_groups)):
        for index in range(group.num_columns):
            chunk, column = group.column(index), metadata.schema.column(index)
            size = max(chunk.total_uncompressed_size, 8 * chunk.num_values)
            is_on_average = size > (largest + MAX_EMBEDDED_CHARS) * max(group.num_rows, 1)
            require_expansion(file, total := total + size)
            if is_on_average or (size > largest and _has_cell(source, chunk, column, largest)):
                raise DataError(
                    f"{file.name}, column '{chunk.path_in_schema}': {options.too_large()}"
                )


def _has_cell(source: Any, chunk: Any, column: Any, largest: int) -> bool:
    """Whether a text or binary value has more than `largest` bytes."""
    if chunk.physical_type != "BYTE_ARRAY":
        return False
    at = chunk.dictionary_page_offset or chunk.data_page_offset
    end = at + chunk.total_compressed_size
    with contextlib.suppress(LookupError, TypeError, ValueError, RecursionError):  # Arrow tells
        while source.seek(at) < end:
            page = _struct(source)
            at = source.tell() + max(page[_STORED], 0)
            if page[_EXPANDED] > largest and any(
                size > largest for size in _value_sizes(source, page, chunk.compression, column)
            ):
                return True
    return False


def _value_sizes(source: Any, page: dict[int, Any], codec: str, column: Any) -> Iterator[int]:
    """Of the page at which `source` stands. Each plain value follows its length."""
    kind, stored, size = page[_KIND], page[_STORED], page[_EXPANDED]
    header = page[_HEADER_OF_KIND[kind]]
    if not (column.max_repetition_level and kind != _DICTIONARY):
        yield size // max(header[1], 1) - 64  # the mean, which needs no decoding
    levels = 0
    if kind == _DATA:
        encoding = header[2]
        levels = bool(column.max_repetition_level) + bool(column.max_definition_level)
    elif kind == _DICTIONARY:
        encoding = _PLAIN
    else:  # the second version leaves its levels uncompressed
        encoding, skipped = header[4], len(source.read(header[5] + header[6]))
        stored, size = stored - skipped, size - skipped
        codec = codec if header.get(7, True) else "UNCOMPRESSED"
    if encoding != _PLAIN:
        return
    values = _expanded(source, stored, size, codec)
    while length := values.read(4):
        left = int.from_bytes(length, "little")
        levels = levels - 1
        if levels < 0:
            yield left
        while left and (part := values.read(min(left, MIB))):
            left -= len(part)


def _expanded(source: Any, stored: int, size: int, codec: str) -> Any:
    data = getattr(source, "read_buffer", source.read)(stored)
    if codec in _STREAMED:
        return pa.input_stream(pa.BufferReader(data), compression=codec.lower(), buffer_size=MIB)
    if codec != "UNCOMPRESSED":
        data = pa.decompress(data, size, "lz4_raw" if codec.startswith("LZ4") else codec.lower())
    return pa.BufferReader(data)


def _struct(source: Any) -> dict[int, Any]:
    """The fields of a page's header by number, in Thrift's compact protocol. Raises ValueError."""
    fields, number = {}, 0
    while byte := source.read(1)[0]:
        step, kind = divmod(byte, 16)
        number = number + step if step else _integer(source)
        if kind in (1, 2):
            fields[number] = kind == 1
        elif kind in (4, 5, 6):
            fields[number] = _integer(source)
        elif kind == 8:  # the statistics' texts
            source.seek(_unsigned(source), 1)
        elif kind == 12:
            fields[number] = _struct(source)
        else:
            raise ValueError(f"a field of type {kind}")
    return fields


def _integer(source: Any) -> int:
    zigzag = _unsigned(source)
    return (zigzag >> 1) ^ -(zigzag & 1)


def _unsigned(source: Any) -> int:
    value = 0
    for shift in range(0, 63, 7):
        value |= ((byte := source.read(1)[0]) & 127) << shift
        if byte < 128:
            break
    return value
