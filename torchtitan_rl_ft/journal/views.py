"""Divides the samples of a sealed batch among the ranks that train it.

A *shard* is one data-parallel rank of one replica group, and its *view* is the array of its
samples' indices. The split depends only on the batch and the number of shards, so all ranks compute
the same split without communicating.
"""

from __future__ import annotations

import heapq

import numpy as np

from torchtitan_rl_ft.journal.records import SealedBatch

UNEVEN = 1.03
"""`prefix_views` tries a second way to split the batch if the busiest shard has more than this
multiple of the mean number of tokens."""


def prefix_views(batch: SealedBatch, samples: np.ndarray, shards: int) -> list[np.ndarray]:
    """Split `samples` into `shards` disjoint views that keep common prefixes together.

    The samples are sorted by their tokens and cut into consecutive runs, so at most `shards - 1`
    prompt groups are split. The runs are balanced by the tokens to compute, in which a shared
    prefix counts once. With long answers, such runs can be uneven. The samples are then distributed
    by length instead, if that leaves the busiest shard fewer tokens to compute.
    """
    tokens = batch.arrays["tokens"]
    offsets = batch.arrays["sample_offsets"].tolist()

    def new_tokens(view: np.ndarray) -> np.ndarray:
        """Return, for each sample of `view`, how many of its tokens follow the prefix that it
        shares with the sample before it."""
        sequences = [tokens[offsets[i] : offsets[i + 1]] for i in view.tolist()]
        shared = [0] * len(sequences)
        shared[1:] = map(common_prefix, sequences, sequences[1:])
        return batch.lengths()[view] - shared

    def busiest(views: list[np.ndarray]) -> int:
        return max(int(new_tokens(view).sum()) for view in views)

    by_tokens = sorted(
        samples.tolist(), key=lambda i: tokens[offsets[i] : offsets[i + 1]].tobytes()
    )
    order = np.array(by_tokens, dtype=np.int64)
    if shards == 1:
        return [order]
    costs = new_tokens(order)
    middles = np.cumsum(costs) - costs / 2
    mean = costs.sum() / shards
    runs = np.split(order, np.searchsorted(middles, np.arange(1, shards) * mean))
    if busiest(runs) <= UNEVEN * mean:
        return runs
    owners = assignment(batch.lengths()[order], shards)
    by_length = [order[owners == shard] for shard in range(shards)]
    return min(runs, by_length, key=busiest)


def common_prefix(a: np.ndarray, b: np.ndarray) -> int:
    """Return the number of leading tokens that `a` and `b` share."""
    n = min(len(a), len(b))
    (differing,) = (a[:n] != b[:n]).nonzero()
    return int(differing[0]) if len(differing) else n


def view(lengths: np.ndarray, shard: int, shards: int) -> np.ndarray:
    """Return the indices of one shard's samples in ascending order, as `assignment` splits them.

    `lengths` has the number of tokens of each sample. The views of all shards are disjoint, and
    together cover all samples. Raises ValueError unless 0 <= shard < shards.
    """
    if not 0 <= shard < shards:
        raise ValueError(f"shard {shard} of {shards}")
    return np.flatnonzero(assignment(lengths, shards) == shard)


def assignment(lengths: np.ndarray, shards: int) -> np.ndarray:
    """Assign each sample to a shard so that the shards get similar numbers of tokens, and return
    the shard of each sample.

    This is the longest-processing-time rule (Graham 1969): samples go, longest first, to the shard
    with the fewest tokens, so that no shard has more than 4/3 of the optimum. Ties go to the shard
    with fewer samples, then to the lower shard, and samples of equal length go in the order of
    their indices. Every process thus computes the same split.
    """
    lengths = np.asarray(lengths, dtype=np.int64)
    owner = np.empty(len(lengths), dtype=np.int64)
    loads = [(0, 0, shard) for shard in range(shards)]
    for i in np.argsort(-lengths, kind="stable").tolist():
        tokens, samples, shard = loads[0]
        owner[i] = shard
        heapq.heapreplace(loads, (tokens + int(lengths[i]), samples + 1, shard))
    return owner
