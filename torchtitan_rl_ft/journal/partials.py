"""Unfinished samples of pending groups, appended as they grow."""

from __future__ import annotations

import itertools
import sqlite3
from collections.abc import Mapping, Sequence

import msgspec
import numpy as np

from torchtitan_rl_ft.journal.samples import SampleChunk
from torchtitan_rl_ft.journal.tables import Tables

_TOKENS, _LOGPROBS = np.dtype("<i4"), np.dtype("<f4")

ROWS_PER_STATEMENT = 128
"""After each statement, the thread waits for the GIL behind a busy event loop."""


class Partials(Tables):
    """The chunks of a group are deleted when the group is accepted or dropped."""

    def keep_partials(self, chunks: Mapping[int, Sequence[SampleChunk]]) -> None:
        """Append chunks, by group id, in one transaction. Skips groups that are not pending."""
        rows: list[tuple[object, ...]] = [
            (
                group_id,
                p.sample,
                p.start,
                np.asarray(p.output_ids, _TOKENS).tobytes(),
                np.asarray(p.logprobs, _LOGPROBS).tobytes(),
                np.asarray(p.versions, _TOKENS).tobytes(),
                p.finish_reason,
            )
            for group_id, of_group in chunks.items()
            for p in of_group
        ]
        columns = "group_id, sample, start, output_ids, logprobs, versions, finish_reason"
        if any(p.records for of_group in chunks.values() for p in of_group):
            columns += f", {self._places_column('partials', add=True)}"
            places = (place for g, own in chunks.items() for place in self._keep_records(g, own))
            rows = [(*row, place) for row, place in zip(rows, places, strict=True)]
        with self._db.write() as db:
            for some in itertools.batched(rows, ROWS_PER_STATEMENT):
                marks = ",".join([f"({','.join('?' * len(some[0]))})"] * len(some))
                db.execute(
                    f"INSERT INTO partials ({columns}) SELECT * FROM (VALUES {marks})"
                    " WHERE (SELECT state FROM groups WHERE id = column1) = 'pending'",
                    [value for row in some for value in row],
                )

    def _keep_records(self, group_id: int, chunks: Sequence[SampleChunk]) -> list[str | None]:
        """Write the chunks' records, and return each chunk's place."""
        pieces = [chunk.records for chunk in chunks if chunk.records]
        places = iter(self.record_files.append(group_id, pieces, sync=False))
        return [next(places) if chunk.records else None for chunk in chunks]

    def partial_count(self, group_id: int) -> int:
        """The number of a group's chunks."""
        return self._db.all("SELECT count(*) FROM partials WHERE group_id = ?", group_id)[0][0]

    def partial_tokens(self, group_id: int) -> int:
        """The number of tokens in a group's unfinished samples."""
        ends = self._db.all(
            "SELECT max(id), start + length(output_ids) / 4 FROM partials WHERE group_id = ?"
            " GROUP BY sample",
            group_id,
        )
        return sum(end for _, end in ends)

    def first_partial_version(self, group_id: int) -> int | None:
        """The version number that sampled a group's first token, or None if it has none."""
        row = self._db.one(
            "SELECT versions FROM partials WHERE group_id = ? AND length(versions) >= 4"
            " ORDER BY id LIMIT 1",
            group_id,
        )
        return None if row is None else int(np.frombuffer(row[0], _TOKENS, 1)[0])

    def partial(self, group_id: int) -> list[SampleChunk]:
        """The chunks of a group in order, up to the first damaged one. A chunk whose records are
        lost comes without them."""
        found = []
        rows = self._db.all(
            "SELECT sample, start, output_ids, logprobs, versions, finish_reason,"
            f" {self._places_column('partials')} FROM partials WHERE group_id = ? ORDER BY id",
            group_id,
        )
        restored = self.record_files.restore([row[-1] for row in rows])
        for (sample, start, *blobs, reason, _), records in zip(rows, restored, strict=True):
            ids, logprobs, versions = blobs
            if len(ids) % 4 or not len(ids) == len(logprobs) == len(versions):
                break
            found.append(
                SampleChunk(
                    sample, start, ids, logprobs, versions, reason, records or msgspec.UNSET
                )
            )
        return found


def forget(db: sqlite3.Connection, group_id: int) -> None:
    db.execute("DELETE FROM partials WHERE group_id = ?", (group_id,))
    db.execute("DELETE FROM turns WHERE group_id = ?", (group_id,))
