"""Micro-batches and their labels, and the padded layout: one sample per row.

The trainer packs rows where it can (trainer/losses/packing.py). Dimension key: B rows, S positions,
C channels.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch
from torchtitan.components.loss import IGNORE_INDEX

from torchtitan_rl_ft.journal.records import SealedBatch

# Channels of `labels_BSC`. Everything the loss needs travels in the labels tensor, the one that
# TorchTitan hands from the data loader to the loss under every parallelism. float32 holds token
# ids exactly up to 2**24.
TARGET, WEIGHT, ADVANTAGE, BEHAVIOUR_LOGPROB, REFERENCE_LOGPROB = range(5)
CHANNELS = 5


@dataclass(frozen=True)
class MicroBatch:
    """`input_BS` int64, `labels_BSC` float32, `samples` the batch indices of the rows."""

    input_BS: torch.Tensor
    labels_BSC: torch.Tensor
    positions_BS: torch.Tensor
    samples: np.ndarray

    def scatter(self, batch: SealedBatch, values: torch.Tensor, target: np.ndarray) -> None:
        """Write `values`, one per label, to the indices of their tokens in `target` [T]."""
        values_BS, offsets = values.cpu().numpy(), batch.arrays["sample_offsets"]
        for row, sample in enumerate(self.samples):
            start, end = offsets[sample], offsets[sample + 1]
            target[start + 1 : end] = values_BS[row, : end - start - 1]


def row_length(batch: SealedBatch, seq_len: int, fixed: bool, multiple: int = 8) -> int:
    """The length of a row: `seq_len` if shapes are `fixed`, else the longest sample of the whole
    batch, rounded up, so that all ranks agree. Raises ValueError if a sample does not fit."""
    longest = int(batch.lengths().max()) if batch.n_samples else 1
    # Position t predicts token t + 1, so the last token is a target only.
    needed = longest - 1
    if needed > seq_len:
        raise ValueError(
            f"batch {batch.batch_id} holds a sample of {longest} tokens; training.seq_len "
            f"{seq_len} allows at most {seq_len + 1}"
        )
    return seq_len if fixed else min(seq_len, -(-max(needed, 1) // multiple) * multiple)


def micro_batches(
    batch: SealedBatch, indices: np.ndarray, *, rows: int, length: int, count: int
) -> Iterator[MicroBatch]:
    """`count` micro-batches of `rows` rows over the samples `indices`.

    Rows beyond the samples are empty: weight 0 everywhere, so they add nothing to the loss, and
    every rank runs the same number of collectives.
    """
    if len(indices) > rows * count:
        raise ValueError(f"{len(indices)} samples do not fit {count} micro-batches of {rows} rows")
    for i in range(count):
        yield _micro_batch(batch, indices[i * rows : (i + 1) * rows], rows, length)


def token_labels(batch: SealedBatch, tokens: np.ndarray) -> np.ndarray:
    """Labels [len(tokens), C] of the batch's tokens with these indices."""
    a = batch.arrays
    mask = a["loss_mask"][tokens].astype(bool)
    samples = np.searchsorted(a["sample_offsets"], tokens, side="right") - 1
    # Non-finite log-probs carry weight 0 (sealing), and must not reach the arithmetic.
    logprobs = np.nan_to_num(a["logprobs"][tokens], nan=0.0, posinf=0.0, neginf=0.0)
    labels = np.zeros((len(tokens), CHANNELS), dtype=np.float32)
    labels[:, TARGET] = np.where(mask, a["tokens"][tokens], IGNORE_INDEX)
    labels[:, WEIGHT] = np.where(mask, a["weights"][tokens], 0.0)
    labels[:, ADVANTAGE] = a["advantages"][samples]
    labels[:, BEHAVIOUR_LOGPROB] = np.where(mask, logprobs, 0.0)
    return labels


def _micro_batch(batch: SealedBatch, samples: np.ndarray, rows: int, length: int) -> MicroBatch:
    a = batch.arrays
    inputs = np.zeros((rows, length), dtype=np.int64)
    labels = np.zeros((rows, length, CHANNELS), dtype=np.float32)
    labels[:, :, TARGET] = IGNORE_INDEX
    for row, sample in enumerate(samples):
        start, end = a["sample_offsets"][sample], a["sample_offsets"][sample + 1]
        n = int(end - start) - 1
        if n < 1:
            continue
        inputs[row, :n] = a["tokens"][start : end - 1]
        labels[row, :n] = token_labels(batch, np.arange(start + 1, end))
    positions = np.broadcast_to(np.arange(length, dtype=np.int64), (rows, length)).copy()
    return MicroBatch(
        torch.from_numpy(inputs), torch.from_numpy(labels), torch.from_numpy(positions), samples
    )
