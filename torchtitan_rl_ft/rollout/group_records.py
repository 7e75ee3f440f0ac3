"""Stores the records of a finished prompt group, and finds stored groups that lack them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from torchtitan_rl_ft.journal.batch_records import RECORD_KEYS, place_arrays
from torchtitan_rl_ft.journal.episode_turns import TurnRow
from torchtitan_rl_ft.journal.record_files import RecordFiles
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.journal.token_records import SampleRecords, Track
from torchtitan_rl_ft.models.token_records.kind import RecordKind
from torchtitan_rl_ft.models.token_records.rows import Records
from torchtitan_rl_ft.rollout.sealing import AcceptedGroup

NO_RECORDS = "its tokens lack the records that this job trains with"

_REPLY = b'{"type":"Reply"'


class GroupRecords:
    """For a job that needs records of these `kinds`, which may be none."""

    def __init__(self, files: RecordFiles, kinds: Sequence[RecordKind]) -> None:
        self._files, self._kinds = files, kinds
        self._keys = {kind.key for kind in kinds}

    def store(
        self, group_id: int, prompts: Sequence[Sequence[int]], samples: Sequence[Sample]
    ) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
        """Write the group's file, and return the arrays and the metadata that refer to it.

        This blocks. Raises JournalWriteError, and ValueError if a token lacks its record.
        """
        whole = [self._whole(len(p), s) for p, s in zip(prompts, samples, strict=True)]
        places = self._files.write(group_id, whole)
        return place_arrays(places), {RECORD_KEYS: sorted(self._keys)}

    def _whole(self, prompt_tokens: int, sample: Sample) -> SampleRecords:
        """Return a record for each token of the prompt and the sample, from position 0."""
        tokens = len(sample.output_ids)
        name = sample.records.missing(self._kinds, prompt_tokens - 1, tokens)
        if name:
            raise ValueError(f"a sample lacks records of the kind {name!r}")
        whole = SampleRecords()
        for kind in self._kinds:
            own = sample.records.tracks[kind.key] if tokens else Track(0, 0)
            head = Records.blank(prompt_tokens + own.start, kind.dtype)
            whole.tracks[kind.key] = Track(0, prompt_tokens + tokens, [head, *own.pieces])
        return whole

    def has_all(self, group: AcceptedGroup) -> bool:
        """Whether the job can train on an accepted group."""
        if not self._keys:
            return True
        if not self._keys.issubset(group.meta.get(RECORD_KEYS, ())):
            return False
        return self._files.path(group.group_id, int(group.arrays["record_files"][0])).exists()

    def can_continue(self, turns: Mapping[int, Sequence[TurnRow]]) -> bool:
        """Whether the journaled replies of a group's episodes have their records."""
        rows = (row for episode in turns.values() for row in episode)
        replies = (row.records for row in rows if row.record.startswith(_REPLY))
        return all(self._keys.issubset(own.tracks if own else ()) for own in replies)
