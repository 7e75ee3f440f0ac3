"""Splits a rank's samples into micro-batches."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_rows
from torchtitan_rl_ft.trainer.losses.rows import MicroBatch, micro_batches, row_length


@dataclass(frozen=True, kw_only=True)
class MicroBatcher:
    rows: int
    seq_len: int
    fixed: bool  # pad every micro-batch to the same shape
    packed: bool  # one packed row per micro-batch, instead of one row per sample

    def split(self, batch: SealedBatch, views: list[np.ndarray], rank: int) -> Iterator[MicroBatch]:
        """The micro-batches of `views[rank]`. All data-parallel ranks get the same number, because
        FSDP's collectives run in each one."""
        length = row_length(batch, self.seq_len, self.fixed)
        if not self.packed:
            count = max(1, *(-(-len(v) // self.rows) for v in views))
            return micro_batches(batch, views[rank], rows=self.rows, length=length, count=count)
        # At most rows x seq_len. Short samples do not make a micro-batch grow to that bound.
        capacity = max(self.seq_len, self.rows * length)
        plans = [plan_rows(batch, v, capacity) for v in views]
        plan = plans[rank] + [[]] * (max(1, *map(len, plans)) - len(plans[rank]))
        return (pack(batch, branches, capacity, fixed=self.fixed) for branches in plan)
