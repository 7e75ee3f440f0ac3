"""Dummy micro-batches that make a trainer compile its kernels before it joins a quorum."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch

from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch, label_channels


def tuning_length(batcher: MicroBatcher) -> int:
    """The length of micro-batch for which a GPU's compiled layers and loss are tuned.

    For short micro-batches Inductor splits reductions, such as the softmax, which slows down long
    ones. A quarter of a micro-batch avoids that, and fits wherever the job has a chance to.
    """
    return max(batcher.seq_len, batcher.limited(batcher.full_samples * batcher.seq_len) // 4)


def warm_up_micro_batches(batcher: MicroBatcher, longest: int | None) -> Iterator[MicroBatch]:
    """A micro-batch of about `longest` tokens unless that is None, and then the shortest one.

    Kernels are tuned for the first length. The second compiles whatever does not hold for both.
    """
    shortest, channels = batcher.padded_length(0), label_channels(batcher.choices)
    if longest is not None and not batcher.fixed:
        yield _dummy(batcher.padded_length(max(longest, shortest + 1)), channels)
    yield _dummy(shortest, channels)


def _dummy(length: int, channels: int) -> MicroBatch:
    """One sample of zeros, half of it an answer without weight."""
    answers = length // 2
    return MicroBatch(
        input_BS=torch.zeros(1, length, dtype=torch.int64),
        positions_BS=torch.zeros(1, length, dtype=torch.int64),
        ends_S=torch.full((length,), length),
        predictors_A=torch.arange(answers),
        labels_BAC=torch.zeros(1, answers, channels),
        tokens_A=np.zeros(0, np.int64),
        samples=np.zeros(0, np.int64),
        answer_lengths=[answers],
        n_tokens=0,
    )
