"""How far back the journal of a run can go."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from torchtitan_rl_ft.base import stored_run
from torchtitan_rl_ft.base.stored_run import POSITION
from torchtitan_rl_ft.journal.batch_files import BatchFiles
from torchtitan_rl_ft.journal.errors import JournalCorrupt
from torchtitan_rl_ft.journal.protocol import BatchRef, CheckpointRef
from torchtitan_rl_ft.journal.read_only import Rows
from torchtitan_rl_ft.journal.record_files import ACCEPTED, PARTIALS, RecordFiles
from torchtitan_rl_ft.journal.records import GENESIS, BatchCorrupt, SealedBatch


@dataclass(frozen=True)
class Reach:
    """Reads a journal of any readable format."""

    rows: Rows

    @property
    def uuid(self) -> str:
        return self.rows("SELECT max(value) FROM meta WHERE key = 'uuid'")[0][0] or ""

    @property
    def tip(self) -> int:
        return self._number("SELECT max(step) FROM commits WHERE superseded_by IS NULL")

    @property
    def sealed(self) -> int:
        return self._number(stored_run.LAST_SEALED_STEP)

    @property
    def freed_through(self) -> int:
        return self._number(stored_run.FREED_THROUGH)

    @property
    def unsealed_groups(self) -> int:
        return self._number(stored_run.UNSEALED_GROUPS)

    def checkpoints(self) -> list[CheckpointRef]:
        rows = self.rows("SELECT step, token, path FROM checkpoints")
        return [CheckpointRef(*row) for row in rows]

    def history_id(self, step: int) -> str | None:
        return self._value(stored_run.HISTORY_ID_OF_STEP, step) if step else GENESIS

    def has_position(self, step: int) -> bool:
        """Whether the journal knows which prompts follow `step`."""
        return not 0 < step < self.freed_through or self.keeps_position(step)

    def keeps_position(self, step: int) -> bool:
        """Whether it will always know that, because the step's checkpoint lasts."""
        query = "SELECT 1 FROM plan JOIN meta ON key = ? || batch_id WHERE step = ?"
        return bool(self.rows(query, POSITION, step))

    def batch_files(self, first: int, last: int) -> list[Path]:
        """Those of the steps from `first` to `last` that exist."""
        query = (
            "SELECT id, digest FROM plan JOIN batches ON id = batch_id WHERE step BETWEEN ? AND ?"
        )
        files = BatchFiles(self.rows.batch_folder)
        paths = (files.path(BatchRef(*row)) for row in self.rows(query, first, last))
        return [path for path in paths if path.exists()]

    def record_files(self, first: int, last: int) -> list[Path]:
        """The records of the batches of the steps from `first` to `last`."""
        query = "SELECT id FROM plan JOIN groups USING (batch_id) WHERE step BETWEEN ? AND ?"
        ids = {group_id for (group_id,) in self.rows(query, first, last)}
        return RecordFiles(self.rows.batch_folder).of_groups(ACCEPTED, ids)

    def unsealed_record_files(self) -> list[Path]:
        """The records of the groups that are in no batch yet. Without its file, such a group is
        generated again."""
        files, paths = RecordFiles(self.rows.batch_folder), []
        for kind, state in ((ACCEPTED, "accepted"), (PARTIALS, "pending")):
            rows = self.rows("SELECT id FROM groups WHERE state = ?", state)
            paths += files.of_groups(kind, {group_id for (group_id,) in rows})
        return paths

    def groups(self, step: int) -> list[tuple[int, dict[str, Any], dict[str, Any]]]:
        """The id, prompt and metadata of each group in a batch that still has its file."""
        query = "SELECT id, prompt, meta FROM plan JOIN groups USING (batch_id) WHERE step = ?"
        rows = self.rows(f"{query} ORDER BY id", step)
        return [(n, json.loads(prompt), json.loads(meta or "{}")) for n, prompt, meta in rows]

    def batch_damage(self, step: int, *, records: bool = True) -> str | None:
        """Why the batch of `step` is unusable, or None. Reads it, and its `records`."""
        ((batch_id, digest, inline),) = self.rows(stored_run.BATCH_OF_STEP, step)
        try:
            if inline is None:
                file = BatchFiles(self.rows.batch_folder).verified(BatchRef(batch_id, digest))
                if records:
                    batch = SealedBatch.from_bytes(np.memmap(file, mode="r").data)
                    places = batch.record_places()
                    RecordFiles(self.rows.batch_folder).verify(places)
            else:
                SealedBatch.from_bytes(memoryview(inline), digest)
        except (JournalCorrupt, BatchCorrupt) as e:
            return f"the batch of step {step} cannot be trained again ({e})"
        return None

    def _number(self, query: str) -> int:
        return self._value(query) or 0

    def _value(self, query: str, *values: Any) -> Any:
        rows = self.rows(query, *values)
        return rows[0][0] if rows else None
