"""Finds the samples that need no forward and backward pass.

Every objective is zero at an advantage of 0, and so is its gradient. The loss weights were
normalized over the whole batch when it was sealed, so leaving such samples out changes neither.
"""

from __future__ import annotations

from itertools import pairwise

import numpy as np

from torchtitan_rl_ft.journal.records import SealedBatch


def without_gradient(batch: SealedBatch) -> np.ndarray:
    """Indices of the samples that have no advantage or no trained token. Valid without a KL term
    and an entropy bonus.

    If that holds for all samples, the one with the most trained tokens is not listed, so that the
    step still measures entropy and the difference from the engines' log-probs.
    """
    tokens = trained_tokens(batch)
    zero = (batch.arrays["advantages"] == 0) | (tokens == 0)
    if zero.all():
        zero[tokens.argmax()] = False
    return np.flatnonzero(zero)


def trained_tokens(batch: SealedBatch) -> np.ndarray:
    """The number of tokens with a loss weight in each sample, [N]."""
    trained, offsets = batch.arrays["weights"] > 0, batch.arrays["sample_offsets"].tolist()
    return np.array([np.count_nonzero(trained[a:b]) for a, b in pairwise(offsets)], np.int64)
