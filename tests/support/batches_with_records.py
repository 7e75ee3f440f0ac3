"""Gives records to batches that no journal has stored."""

from dataclasses import replace

from torchtitan_rl_ft.journal.batch_records import RECORD_KEYS, Place, checksum, place_arrays
from torchtitan_rl_ft.journal.token_records import SampleRecords, Track


def with_records(batch, samples):
    """`samples` has the records of each sample, by the name of the kind."""
    blobs, places = [], []
    groups, lengths = batch.arrays["group_ids"].tolist(), batch.lengths()
    for own, group_id, tokens in zip(samples, groups, lengths, strict=True):
        assert own.keys() == samples[0].keys() and all(len(r) == tokens for r in own.values())
        blob = SampleRecords({name: Track.of(rows) for name, rows in own.items()}).tobytes()
        places.append(Place(group_id, len(blobs), 0, len(blob), checksum(blob)))
        blobs.append(blob)
    meta = batch.meta | {RECORD_KEYS: sorted(samples[0])}
    batch = replace(batch, arrays=batch.arrays | place_arrays(places), meta=meta)
    return batch.reading_records(lambda some: b"".join(blobs[place.file] for place in some))
