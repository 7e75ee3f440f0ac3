"""Sums gradients over the replica groups, in buckets.

Each rank all-reduces its own gradient shards with the same rank of the other groups. This happens
once per update, after the last micro-batch.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

import torch

from torchtitan_rl_ft.trainer.replica.shards import local_shard

BUCKET_BYTES = 32 * 1024 * 1024
BUCKETS_IN_FLIGHT = 3
IN_PLACE_BYTES = 1024 * 1024


def local_gradients(params: Iterable[torch.nn.Parameter]) -> list[torch.Tensor]:
    """Return this rank's gradient shards, in the order of the parameters.

    A parameter without a gradient is given a gradient of zeros, so that all groups reduce the same
    number of bytes.
    """
    shards = []
    for p in params:
        if p.grad is None:
            p.grad = torch.zeros_like(p)
        shards.append(local_shard(p.grad))
    return shards


def sum_gradients(
    gradients: list[torch.Tensor],
    all_reduce: Callable[[torch.Tensor], Callable[[], None]],
    failed: Callable[[], object],
) -> bool:
    """Replace each gradient by its sum over the groups, without copying the large gradients.

    The small gradients are summed first, on copies. If a group was lost before this call, that sum
    fails, and no gradient has been changed. The large gradients are then summed in place.

    Args:
        gradients: This rank's gradient shards.
        all_reduce: Starts an in-place sum of a flat tensor, and returns a function that waits for
            it.
        failed: Returns a true value once a sum has failed.

    Returns:
        False if a failure has left all gradients unchanged, so that a retry can reuse them. After
        any other failure, the caller must drop the gradients, because an abandoned all-reduce may
        still write to them.
    """
    small = [g for g in gradients if g.nbytes < IN_PLACE_BYTES]
    # Without small gradients, sum one dummy value, so that a lost group is still noticed before any
    # large gradient is changed.
    if not small:
        small = [gradients[0].new_zeros(1)]
    replaced = sum_over_groups(small, all_reduce, failed)
    pending: deque[Callable[[], None]] = deque()
    for bucket in _buckets([g for g in gradients if g.nbytes >= IN_PLACE_BYTES]):
        if failed():
            break
        pending.append(_start_in_place(bucket, all_reduce))
        # Wait for a bucket only after the next one has started, so that the network is not idle
        # while this thread wakes up.
        if len(pending) > 1:
            pending.popleft()()
    for finish in pending:
        finish()
    return replaced


def _start_in_place(
    bucket: list[torch.Tensor], all_reduce: Callable[[torch.Tensor], Callable[[], None]]
) -> Callable[[], None]:
    """Start summing each gradient of `bucket`, and return a function that waits for the sums.

    A gradient that is not contiguous is summed on a copy, which the returned function copies back.
    """
    dense = [g.contiguous() for g in bucket]
    waits = [all_reduce(g.view(-1)) for g in dense]

    def finish() -> None:
        for wait in reversed(waits):
            wait()
        for g, summed in zip(bucket, dense, strict=True):
            if summed is not g:
                g.copy_(summed)

    return finish


def sum_over_groups(
    gradients: list[torch.Tensor],
    all_reduce: Callable[[torch.Tensor], Callable[[], None]],
    failed: Callable[[], object] = lambda: False,
) -> bool:
    """Replace each gradient by its sum over the participating groups, and return whether any
    gradient was replaced.

    The gradients are copied into flat buckets, in the same order in all groups. Only a few buckets
    are in flight at once, to limit the memory of the copies. The work ends at the first failed sum.
    The result is a sum, and not an average, because the loss weights are already normalized over
    the global batch, whatever the number of groups.

    Args:
        gradients: This rank's gradient shards.
        all_reduce: Starts an in-place sum of a flat tensor, and returns a function that waits for
            it.
        failed: Returns a true value once a sum has failed.
    """
    sums = _start_on_copies(gradients, all_reduce)
    pending = deque(islice(sums, BUCKETS_IN_FLIGHT))
    replaced = False
    while pending:
        if not _copy_back(*pending.popleft(), failed):
            break
        replaced = True
        pending.extend(islice(sums, 1))
    return replaced


def _start_on_copies(
    gradients: list[torch.Tensor], all_reduce: Callable[[torch.Tensor], Callable[[], None]]
) -> Iterator[tuple[torch.Tensor, list[torch.Tensor], Callable[[], None]]]:
    """Copy one bucket at a time into a flat tensor, and start its sum. Yield the flat tensor, the
    bucket, and the function that waits for the sum."""
    for bucket in _buckets(gradients):
        flat = torch.cat([g.reshape(-1) for g in bucket])
        yield flat, bucket, all_reduce(flat)


def _copy_back(
    flat: torch.Tensor,
    bucket: list[torch.Tensor],
    wait: Callable[[], None],
    failed: Callable[[], object],
) -> bool:
    """Wait for the sum of `flat`, and copy it into the gradients of `bucket`. If the sum has
    failed, leave them unchanged and return False."""
    wait()
    if failed():
        return False
    for g, summed in zip(bucket, flat.split([g.numel() for g in bucket]), strict=True):
        g.copy_(summed.view_as(g))
    return True


def _buckets(gradients: list[torch.Tensor]) -> Iterable[list[torch.Tensor]]:
    """Group consecutive gradients of one dtype into buckets of at most BUCKET_BYTES. A larger
    gradient gets a bucket of its own."""
    bucket: list[torch.Tensor] = []
    size = 0
    for g in gradients:
        if bucket and (size + g.nbytes > BUCKET_BYTES or g.dtype != bucket[0].dtype):
            yield bucket
            bucket, size = [], 0
        bucket.append(g)
        size += g.nbytes
    if bucket:
        yield bucket
