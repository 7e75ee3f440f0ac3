"""Reads the engine's routes of a batch's samples, for packing.

Samples with a common prefix may have passed other experts in it, for example on two engines that
round differently. Such positions have different hidden states, so they cannot be shared.

Dimension key: S positions, W the integers in one position's routes.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.views import common_prefix
from torchtitan_rl_ft.models.token_records.routes import ROUTES


def input_routes(batch: SealedBatch, sample: int) -> np.ndarray:
    """Return the routes [S, W] of a sample's inputs. Those that no engine has computed are zeros,
    and W is 0 if that holds for all."""
    records = batch.sample_records(ROUTES, sample)
    # A token's record describes the input before it, so the first token has none.
    inputs, width = max(len(records) - 1, 0), int(records.lengths.max(initial=0))
    if len(records.values) == inputs * width:
        return records.values.reshape(inputs, width)
    return records.dense(width)[1:]


def equally_routed(batch: SealedBatch, first: int, second: int, inputs: int) -> int:
    """Return how many of their first `inputs` inputs two samples have routed alike."""
    a_SW, b_SW = (input_routes(batch, sample)[:inputs] for sample in (first, second))
    width = a_SW.shape[1]
    if not width or width != b_SW.shape[1]:
        return 0
    return common_prefix(a_SW.reshape(-1), b_SW.reshape(-1)) // width


def sorted_by_routes(batch: SealedBatch, samples: np.ndarray) -> np.ndarray:
    """Order `samples` so that those which can share the most positions are neighbors."""
    tokens, offsets = batch.arrays["tokens"], batch.arrays["sample_offsets"]

    def tokens_with_routes(sample: int) -> bytes:
        inputs_S1 = tokens[offsets[sample] : offsets[sample + 1]][:-1, None]
        columns = inputs_S1, input_routes(batch, sample)
        return np.hstack([column.view(np.uint8) for column in columns]).tobytes()

    return np.array(sorted(samples.tolist(), key=tokens_with_routes), np.int64)


def packed_routes(
    batch: SealedBatch, samples: Sequence[int], paths: Sequence[np.ndarray], length: int
) -> np.ndarray | None:
    """Return the routes [length, W] of a micro-batch, with zeros for its padding, or None if it has
    no routes. `paths` has the indices of each sample's inputs in the micro-batch."""
    if not batch.has_records(ROUTES):
        return None
    packed_SW, filled = None, 0
    for sample, path in zip(samples, paths, strict=True):
        own_SW = input_routes(batch, sample)
        if not own_SW.size:
            continue
        if packed_SW is None:
            packed_SW = np.zeros((length, own_SW.shape[1]), own_SW.dtype)
        shared = np.searchsorted(path, filled)  # the samples before it have filled these
        packed_SW[path[shared:]] = own_SW[shared:]
        filled = max(filled, path[-1] + 1)
    return packed_SW
