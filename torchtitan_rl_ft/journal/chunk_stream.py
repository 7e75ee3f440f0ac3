"""The streamed response of POST /v1/generate: JSON lines, with the records of tokens between them.

    {"partial": [SampleChunk, ...]}
    {"partial": [SampleChunk, ...], "record_bytes": [N, ...]}    then N bytes for each chunk
    {"partial": null}
    the result, which is any line without "partial"

Records stay outside the JSON, because base64 would take longer than all other work on them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from torchtitan_rl_ft.journal.samples import Count, SampleChunk, encode
from torchtitan_rl_ft.journal.token_records import SampleRecords


def encode_chunks(chunks: Sequence[SampleChunk], *, packed: bool) -> bytes:
    """Return the line of `chunks`, followed by their records."""
    if not any(chunk.records for chunk in chunks):
        return encode({"partial": chunks}, packed=packed) + b"\n"
    parts = [list(chunk.records.buffers()) if chunk.records else [] for chunk in chunks]
    line = {
        "partial": [msgspec.structs.replace(chunk, records=msgspec.UNSET) for chunk in chunks],
        "record_bytes": [sum(map(len, own)) for own in parts],
    }
    return b"".join([encode(line, packed=packed), b"\n", *(part for own in parts for part in own)])


class ChunkReader:
    """Parses a response from pieces of any size. aiohttp's `readline` limits a line's length."""

    def __init__(self) -> None:
        self.result: Any = None
        """The last line, once it has arrived."""
        self._parts: list[memoryview] = []
        self._chunks: list[SampleChunk] = []
        self._awaited: list[tuple[SampleChunk, int]] = []
        """Those of `_chunks` whose records are still to come, with the records' sizes."""
        self._received = 0

    def feed(self, data: bytes) -> Iterator[list[SampleChunk]]:
        """Yield the chunks of each line that `data` completes with its records.

        Raises ValueError.
        """
        view, at = memoryview(data), 0
        while at < len(data) and self.result is None:
            if self._awaited:
                end = at + self._awaited[0][1] - self._received
            else:
                end = data.find(b"\n", at) + 1 or len(data) + 1
            self._parts.append(view[at:end])
            if end > len(data):
                self._received += len(data) - at
                return
            whole = b"".join(self._parts)
            self._parts, self._received, at = [], 0, end
            if self._awaited:
                chunk, _ = self._awaited.pop(0)
                chunk.records = SampleRecords.frombytes(whole)
            elif not self._take_line(msgspec.json.decode(whole, type=dict)):
                continue
            if not self._awaited:
                yield self._chunks

    def _take_line(self, line: dict[str, Any]) -> bool:
        """Return whether the line has a list of chunks, which may be empty."""
        if "partial" not in line:
            self.result = line
        if line.get("partial") is None:
            return False
        self._chunks = msgspec.convert(line["partial"], list[SampleChunk])
        if "record_bytes" in line:
            sizes = msgspec.convert(line["record_bytes"], list[Count])
            self._awaited = [(c, size) for c, size in zip(self._chunks, sizes, strict=True) if size]
        return True
