"""One padded row per sample: the plain layout that micro-batches are compared with."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch
from torchtitan.components.loss import IGNORE_INDEX

from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.trainer.losses.micro_batch import CHANNELS, TARGET, token_labels


@dataclass(frozen=True)
class PaddedRows:
    input_BS: torch.Tensor
    labels_BSC: torch.Tensor
    samples: np.ndarray

    def scatter(self, batch: SealedBatch, values: torch.Tensor, target: np.ndarray) -> None:
        """Write `values`, one per label, to the indices of their tokens in `target` [T]."""
        values_BS, offsets = values.numpy(), batch.arrays["sample_offsets"]
        for row, sample in enumerate(self.samples):
            start, end = offsets[sample], offsets[sample + 1]
            target[start + 1 : end] = values_BS[row, : end - start - 1]


def row_length(batch: SealedBatch) -> int:
    """The inputs of the longest sample, rounded up to a multiple of 8."""
    return -(-(int(batch.lengths().max()) - 1) // 8) * 8


def micro_batches(
    batch: SealedBatch, indices: np.ndarray, *, rows: int, length: int, count: int
) -> Iterator[PaddedRows]:
    """`count` micro-batches of `rows` rows. Rows beyond the samples `indices` have no weight."""
    assert len(indices) <= rows * count
    for i in range(count):
        samples = indices[i * rows : (i + 1) * rows]
        inputs = np.zeros((rows, length), dtype=np.int64)
        labels = np.zeros((rows, length, CHANNELS), dtype=np.float32)
        labels[:, :, TARGET] = IGNORE_INDEX
        for row, sample in enumerate(samples):
            start, end = batch.arrays["sample_offsets"][sample : sample + 2]
            inputs[row, : end - start - 1] = batch.arrays["tokens"][start : end - 1]
            labels[row, : end - start - 1] = token_labels(batch, np.arange(start + 1, end))
        yield PaddedRows(torch.from_numpy(inputs), torch.from_numpy(labels), samples)
