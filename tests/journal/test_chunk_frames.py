"""The lines and records that serving streams to rollout."""

import numpy as np
import pytest

from torchtitan_rl_ft.journal.chunk_stream import ChunkReader, encode_chunks
from torchtitan_rl_ft.journal.samples import SampleChunk
from torchtitan_rl_ft.journal.token_records import SampleRecords, Track
from torchtitan_rl_ft.models.token_records.rows import Records


def chunk(sample: int, width: int = 0) -> SampleChunk:
    """Its records consist of line breaks."""
    made = SampleChunk(sample, 0, [5, 6], [-1.0, -2.0], [1, 1])
    if width:
        row = Records.fixed(np.full((1, width), ord("\n"), np.int16))
        made.records = SampleRecords({"kind": Track(0, 2, [row, row])})
    return made


def test_chunks_are_whole_however_they_arrive() -> None:
    sent = [[chunk(0, 3), chunk(1), chunk(2, 50)], [], [chunk(1)], [chunk(0, 1)]]
    lines = b"".join(encode_chunks(chunks, packed=True) for chunks in sent)
    data = b'{"partial":null}\n' + lines + b'{"samples":[]}\n'
    for size in (*range(1, 40), len(data)):
        reader, found = ChunkReader(), []
        for start in range(0, len(data), size):
            assert reader.result is None
            found += reader.feed(data[start : start + size])
        assert found == sent and reader.result == {"samples": []}


def test_tokens_never_arrive_without_their_records() -> None:
    data = encode_chunks([chunk(0, 3), chunk(1, 3)], packed=True)
    for end in range(len(data)):
        assert not list(ChunkReader().feed(data[:end]))


@pytest.mark.parametrize("sizes", [b"[1]", b"[-1]", b"null"])
def test_sizes_must_fit_the_chunks(sizes: bytes) -> None:
    with pytest.raises(ValueError):
        list(ChunkReader().feed(b'{"partial":[],"record_bytes":%b}\n' % sizes))
