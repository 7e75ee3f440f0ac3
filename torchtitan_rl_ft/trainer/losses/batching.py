"""Splits a rank's samples into micro-batches of one packed row each."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.trainer.losses.packing import Branch, pack, plan_rows, round_up
from torchtitan_rl_ft.trainer.losses.rows import MicroBatch

Plan = list[list[Branch]]
"""The rows of one rank."""


@dataclass(kw_only=True)
class MicroBatcher:
    rows: int  # a micro-batch has room for this many samples of `seq_len` tokens
    seq_len: int
    multiple: int = 8  # of a row's length
    shortest: int = 8
    fill: bool = True  # if not, `rows` counts samples of the batch's greatest length
    fixed: bool = False  # pad every row to the same length
    limit: int = 0  # on the tokens of a row with several samples, after a lack of memory

    def split(self, batch: SealedBatch, views: list[np.ndarray], rank: int) -> Iterator[MicroBatch]:
        """The micro-batches of `views[rank]`. All data-parallel ranks get the same number, because
        FSDP's collectives run in each one. Raises ValueError if a sample is too long."""
        inputs = np.maximum(batch.lengths() - 1, 0)  # the last token is a target only
        capacity = self._capacity(batch, int(inputs.max(initial=0)))
        most_answers = capacity if self.fill else math.inf
        layouts = [[plan_rows(batch, view, capacity, most_answers) for view in views]]
        needs_several_rows = max(map(len, layouts[0])) > 1
        if len(views) > 1 and needs_several_rows:
            layouts.append([_first_fit(batch, view, inputs, capacity) for view in views])

        def size(row: list[Branch]) -> int:
            return sum(int(inputs[sample]) - shared for sample, shared in row)

        def lockstep_tokens(plans: list[Plan]) -> int:
            """Each micro-batch takes as long as the longest row of any rank."""
            sizes = [sorted(map(size, plan), reverse=True) for plan in plans]
            return sum(map(max, itertools.zip_longest(*sizes, fillvalue=0)))

        plans = min(layouts, key=lockstep_tokens)
        plan = sorted(plans[rank], key=size, reverse=True)
        n_micro_batches = max(1, *map(len, plans))
        plan += [[]] * (n_micro_batches - len(plan))
        return (pack(batch, row, self.row_length(size(row))) for row in plan)

    def row_length(self, tokens: int) -> int:
        """The length of a row that holds `tokens` tokens."""
        least = self.limited(self.rows * self.seq_len) if self.fixed else self.shortest
        return round_up(max(tokens, least), self.multiple)

    def limited(self, tokens: int) -> int:
        return min(tokens, self.limit) if self.limit else tokens

    def half_of(self, row: MicroBatch) -> int:
        """The `limit` that halves `row`, or 0 if it cannot be divided."""
        if self.fixed:
            samples_per_row = self.limited(self.rows * self.seq_len) // self.seq_len
            return samples_per_row // 2 * self.seq_len
        return row.n_tokens // 2 if len(row.samples) > 1 else 0

    def _capacity(self, batch: SealedBatch, longest: int) -> int:
        """The tokens of a row: at most rows x seq_len, for which its memory is planned."""
        if longest > self.seq_len:
            raise ValueError(
                f"batch {batch.batch_id} holds a sample of {longest + 1} tokens; training.seq_len "
                f"{self.seq_len} allows at most {self.seq_len + 1}"
            )
        if self.fill or self.fixed:
            tokens_per_sample = self.seq_len
        else:
            tokens_per_sample = min(self.seq_len, round_up(longest, 8))
        return self.limited(max(self.seq_len, self.rows * tokens_per_sample))


def _first_fit(batch: SealedBatch, view: np.ndarray, inputs: np.ndarray, capacity: int) -> Plan:
    """Put each sample, longest first, into the first row with room. Such rows are fuller than rows
    filled in order, but share fewer prefixes."""
    sizes = inputs[view]
    used = np.zeros(len(view), np.int64)
    row_of = np.empty_like(used)
    for i in np.argsort(-sizes, kind="stable"):
        has_room = (used + sizes[i] <= capacity) | (used == 0)
        row_of[i] = np.argmax(has_room)
        used[row_of[i]] += sizes[i]
    return [row for i in np.unique(row_of) for row in plan_rows(batch, view[row_of == i], capacity)]
