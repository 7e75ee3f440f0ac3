"""The containers of records, against plain lists of rows."""

from __future__ import annotations

import random
from itertools import pairwise

import numpy as np
import pytest
import xxhash
from batches_with_records import with_records

from torchtitan_rl_ft.journal import record_files
from torchtitan_rl_ft.journal.batch_records import BatchRecords, RecordsCorrupt
from torchtitan_rl_ft.journal.records import ARRAYS, SealedBatch
from torchtitan_rl_ft.journal.token_records import SampleRecords, Track
from torchtitan_rl_ft.models.token_records.rows import Records

PAIR = np.dtype([("id", "<i4"), ("logprob", "<f2")])


def random_rows(rng: random.Random, tokens: int) -> list[list[tuple[int, float]]]:
    return [[(rng.randrange(99), -0.5) for _ in range(rng.randrange(4))] for _ in range(tokens)]


def records_of(rows: list[list[tuple[int, float]]]) -> Records:
    return Records.ragged([*map(len, rows)], np.array([v for row in rows for v in row], PAIR))


def rows_of(records: Records) -> list[list[tuple[int, float]]]:
    return [records.values[a:b].tolist() for a, b in pairwise(records.offsets())]


@pytest.mark.parametrize("seed", range(20))
def test_a_copy_follows_a_sample_that_grows_and_is_cut(seed: int) -> None:
    rng = random.Random(seed)
    own, copy, inputs, outputs, sent = SampleRecords(), SampleRecords(), [], [], 0
    for _ in range(40):
        if outputs and rng.random() < 0.3:
            del outputs[rng.randrange(len(outputs)) :]
            own.cut(len(outputs))
            sent = min(sent, len(outputs))
            continue
        new = random_rows(rng, rng.randint(1, 5))
        if outputs:
            track = Track.of(records_of(new), len(outputs))
        else:
            inputs = random_rows(rng, 3)
            track = Track.of(records_of(inputs + new), -3)
        own.extend(SampleRecords({"kind": track}))
        outputs += new
        if rng.random() < 0.5:
            copy.cut(sent)
            copy.extend(SampleRecords.frombytes(own.since(sent).tobytes()))
            sent = len(outputs)
            assert (copy.tracks["kind"].start, copy.tracks["kind"].end) == (-3, sent)
            assert rows_of(copy.tracks["kind"].joined()) == inputs + outputs


def test_zeros_fill_the_shorter_rows() -> None:
    values = np.arange(1, 5, dtype=np.uint8)
    assert Records.ragged([2, 0, 2], values).dense(2).tolist() == [[1, 2], [0, 0], [3, 4]]
    assert Records.ragged([1, 3], values).dense(3).tolist() == [[1, 0, 0], [2, 3, 4]]
    with pytest.raises(ValueError, match="a row has 3 values"):
        Records.ragged([1, 3], values).dense(2)
    with pytest.raises(ValueError, match="rows of 3 values"):
        Records.ragged([1, 2], values)


def test_bytes_that_are_cut_off_are_refused() -> None:
    data = SampleRecords({"kind": Track.of(Records.fixed(np.ones((4, 2), np.int32)))}).tobytes()
    for length in range(len(data)):
        with pytest.raises(ValueError):
            SampleRecords.frombytes(data[:length])


def batch_with(rows: list[list[tuple[int, float]]], offsets: list[int]) -> SealedBatch:
    arrays = {name: np.zeros(len(offsets) - 1, dtype) for name, dtype in ARRAYS.items()}
    batch = SealedBatch(1, arrays | {"sample_offsets": np.array(offsets)}, {})
    assert not batch.has_records("kind")
    return with_records(batch, [{"kind": records_of(rows[a:b])} for a, b in pairwise(offsets)])


def test_a_batch_gives_the_records_of_any_tokens() -> None:
    rng = random.Random(0)
    rows = random_rows(rng, 30)
    batch = batch_with(rows, [0, 7, 8, 30])
    assert batch.has_records("kind") and not batch.has_records("other")
    for tokens in ([], range(30), [5, 6, 7, 8, 3, 3], rng.sample(range(30), 20)):
        found = batch.records("kind", np.array(tokens, int))
        assert rows_of(found) == [rows[t] for t in tokens]


def test_a_batch_refuses_the_records_of_another() -> None:
    batch, other = (batch_with([[(n, -0.5)]], [0, 1]) for n in (1, 2))
    assert other.stored_records is not None
    mixed = SealedBatch(1, batch.arrays, batch.meta, BatchRecords(other.stored_records.read))
    with pytest.raises(RecordsCorrupt):
        mixed.load_records([0])


def test_a_sample_that_is_written_in_blocks_has_the_bytes_of_a_whole_one(tmp_path, monkeypatch):
    monkeypatch.setattr(record_files, "WRITE_BYTES", 20)
    pieces = [Records.fixed(np.full((3, 5), i, np.int16)) for i in range(7)]
    samples = [SampleRecords({"kind": Track(0, 3 * n, pieces[:n])}) for n in (7, 1, 4)]
    files = record_files.RecordFiles(tmp_path)
    for place, sample in zip(files.write(1, samples), samples, strict=True):
        assert files.read([place]) == sample.tobytes()
        assert place.checksum == xxhash.xxh3_64_intdigest(sample.tobytes()) >> 1
