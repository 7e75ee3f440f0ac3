"""Rows of Parquet and Arrow files."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from typing import Any

import pyarrow as pa

from torchtitan_rl_ft.data.records import BadRow, DataFile, Record
from torchtitan_rl_ft.data.text import open_bytes

PARQUET, ARROW_FILE, ARROW_STREAM = MAGIC = (b"PAR1", b"ARROW1", b"\xff\xff\xff\xff")
BATCH_ROWS = 256


def read_arrow(file: DataFile, head: bytes) -> Iterator[Record]:
    numbers = itertools.count(1)
    for batch in _batches(file, head):
        batch.validate(full=True)  # damaged offsets would crash the interpreter
        yield from (Record(next(numbers), row, "row") for row in _rows(batch))


def _batches(file: DataFile, head: bytes) -> Iterator[pa.RecordBatch]:
    source = pa.memory_map(str(file.path))
    if source.read_at(4, 0) != head[:4]:  # compressed as a whole
        source = open_bytes(file.path)
    with source:
        if head.startswith(PARQUET):
            from pyarrow.parquet import ParquetFile  # slow to import

            yield from ParquetFile(source).iter_batches(BATCH_ROWS, use_threads=False)
        elif head.startswith(ARROW_FILE):
            reader = pa.ipc.open_file(source)
            yield from map(reader.get_batch, range(reader.num_record_batches))
        else:
            yield from pa.ipc.open_stream(source)


def _rows(batch: pa.RecordBatch) -> Iterator[dict[str, Any] | BadRow]:
    """Convert a batch, halving it until the parts are small or the faulty row is found."""
    if len(batch) == 1 or (len(batch) <= BATCH_ROWS and batch.nbytes <= 64 << 20):
        try:
            yield from _to_python(batch)
            return
        except (ValueError, KeyError, OverflowError) as e:
            if len(batch) == 1:
                yield BadRow(f"a value cannot be read: {e}")
                return
    if half := len(batch) // 2:
        yield from _rows(batch.slice(0, half))
        yield from _rows(batch.slice(half))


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
