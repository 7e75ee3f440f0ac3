"""Rows of Parquet and Arrow files."""

from __future__ import annotations

import contextlib
import itertools
import json
import mmap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from torchtitan_rl_ft.base.limits import MAX_EMBEDDED_CHARS
from torchtitan_rl_ft.task.data.formats.parquet_sizes import require_sizes
from torchtitan_rl_ft.task.data.image_modes import columns_with_modes, in_declared_modes
from torchtitan_rl_ft.task.data.records import (
    BadRow,
    DataFile,
    ImageOptions,
    ImageRule,
    ReadOptions,
    Record,
)
from torchtitan_rl_ft.task.data.text import open_bytes, require_expansion

PARQUET, ARROW_FILE, ARROW_STREAM = MAGIC = (b"PAR1", b"ARROW1", b"\xff\xff\xff\xff")
BATCH_ROWS = 256
BATCH_BYTES = 32 << 20


def read_arrow(
    file: DataFile, head: bytes, images: ImageOptions, limits: ReadOptions | None = None
) -> Iterator[Record]:
    """With `limits`, oversized rows are not converted, and an oversized file raises DataError."""
    expanded = 0
    numbers, folder = itertools.count(1), Path(images.folder or file.path.parent)
    with open(file.path, "rb") as opened:
        mapped = mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ)
    for batch in _batches(file, pa.BufferReader(mapped), head, limits):
        batch.validate(full=True)  # damaged offsets would crash the interpreter
        if limits:
            require_expansion(file, expanded := expanded + _own_bytes(batch))
        declared = _declared_modes(batch.schema) if images.rule is ImageRule.AUTO else {}
        for row in _rows(batch, limits):
            if declared and isinstance(row, dict):
                try:
                    row = in_declared_modes(row, declared, folder)
                except (OSError, ValueError) as e:
                    row = BadRow(f"an image cannot be given the mode of its column: {e}")
            yield Record(next(numbers), row, "row")
        mapped.madvise(mmap.MADV_DONTNEED)  # or the whole file would end up as resident memory


def _declared_modes(schema: pa.Schema) -> dict[str, Any]:
    """`datasets` writes its features into the schema."""
    stored = (schema.metadata or {}).get(b"huggingface", b"")
    try:
        info = json.loads(stored).get("info", {}) if b'"mode"' in stored else {}
        return columns_with_modes(info.get("features") or {})
    except (ValueError, AttributeError, RecursionError) as e:
        raise pa.ArrowInvalid(f"the features in its schema cannot be read: {e}") from e


def _batches(
    file: DataFile, source: Any, head: bytes, limits: ReadOptions | None
) -> Iterator[pa.RecordBatch]:
    if source.read_at(4, 0) != head[:4]:  # compressed as a whole
        source = open_bytes(file.path)
    with source:
        if head.startswith(PARQUET):
            yield from _parquet_batches(file, source, limits)
        elif head.startswith(ARROW_FILE):
            reader = pa.ipc.open_file(source)
            yield from map(reader.get_batch, range(reader.num_record_batches))
        else:
            yield from pa.ipc.open_stream(source)


def _parquet_batches(
    named: DataFile, source: Any, limits: ReadOptions | None
) -> Iterator[pa.RecordBatch]:
    """Batches of about BATCH_BYTES at most. The footer's sizes count a repeated value once, so
    the first row of each row group is read with its dictionaries to measure them."""
    from pyarrow.parquet import ParquetFile  # slow to import

    file = ParquetFile(source)
    if limits:
        require_sizes(named, source, file.metadata, limits)
    for index in range(file.num_row_groups):
        group = file.metadata.row_group(index)
        chunks = [group.column(i) for i in range(group.num_columns)]
        size = sum(chunk.total_uncompressed_size for chunk in chunks)
        for column, chunk in enumerate(chunks):
            if chunk.physical_type == "BYTE_ARRAY" and _is_dictionary(chunk.encodings):
                probe = ParquetFile(source, metadata=file.metadata, read_dictionary=[column])
                first = next(probe.reader.iter_batches(1, [index], [column], False), None)
                size += _longest_entry(first.column(0)) * chunk.num_values if first else 0
        rows = min(BATCH_ROWS, BATCH_BYTES * group.num_rows // max(size, 1))
        yield from file.iter_batches(max(rows, 1), [index], use_threads=False)


def _is_dictionary(encodings: tuple[str, ...]) -> bool:
    """Arrow cannot read a column as a dictionary if some pages have a delta encoding."""
    return "DICTIONARY" in str(encodings) and "DELTA" not in str(encodings)


def _longest_entry(array: Any) -> int:
    """Bytes of the longest text in the dictionaries of `array`, which any row may repeat."""
    if isinstance(array, pa.StructArray):
        return sum(_longest_entry(array.field(i)) for i in range(array.type.num_fields))
    if not isinstance(array, pa.DictionaryArray):
        return _longest_entry(array.values) if hasattr(array, "values") else 0
    entries = array.dictionary
    if not len(entries) or not str(entries.type).endswith(("string", "binary")):
        return 0
    width = np.int64 if str(entries.type).startswith("large") else np.int32
    offsets = np.frombuffer(entries.buffers()[1], width, entries.offset + len(entries) + 1)
    return int(np.diff(offsets).max())


def _rows(batch: pa.RecordBatch, limits: ReadOptions | None) -> Iterator[dict[str, Any] | BadRow]:
    """Convert a batch, halving it until the parts are small or the faulty row is found."""
    if len(batch) == 1 and limits and _own_bytes(batch) > limits.max_row_bytes + MAX_EMBEDDED_CHARS:
        yield limits.too_large()
        return
    if len(batch) == 1 or (len(batch) <= BATCH_ROWS and _decoded_bytes(batch) <= BATCH_BYTES):
        try:
            yield from _to_python(batch)
            return
        except (ValueError, KeyError, OverflowError) as e:
            if len(batch) == 1:
                yield BadRow(f"a value cannot be read: {e}")
                return
    half = len(batch) // 2
    if half:
        yield from _rows(batch.slice(0, half), limits)
        yield from _rows(batch.slice(half), limits)


def _own_bytes(batch: pa.RecordBatch) -> int:
    """Without the columns that share a dictionary with other batches."""
    return sum(c.nbytes for c in batch.columns if "dictionary<" not in str(c.type))


def _decoded_bytes(batch: pa.RecordBatch) -> int:
    return batch.nbytes + len(batch) * sum(map(_longest_entry, batch.columns))


def _to_python(batch: pa.RecordBatch) -> list[dict[str, Any]]:
    types = str(batch.schema.types)  # includes nested types
    rows = batch.to_pylist(maps_as_pydicts="strict" if "map<" in types else None)
    return _decode_bytes(rows) if "binary" in types else rows


def _decode_bytes(value: Any) -> Any:
    """Some writers store text as binary. Bytes that are not UTF-8 stay bytes."""
    if isinstance(value, dict):
        return {_decode_bytes(k): _decode_bytes(v) for k, v in value.items()}
    if isinstance(value, list):
        return [_decode_bytes(v) for v in value]
    if isinstance(value, bytes):
        with contextlib.suppress(UnicodeDecodeError):
            return value.decode()
    return value
