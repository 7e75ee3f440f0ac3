"""Gradients summed over replica groups, in buckets."""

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
    """This rank's gradient shards, in parameter order. A parameter without a gradient gets a zero
    one, so that all groups reduce the same bytes."""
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
    """Like `sum_over_groups`, but large gradients are not copied. An abandoned sum may still write
    to them, so after a failure they must be dropped, unless this returns False.

    The small ones go first, so that a group that was lost earlier spoils no gradient.
    """
    small = [g for g in gradients if g.nbytes < IN_PLACE_BYTES]
    if not small:
        small = [gradients[0].new_zeros(1)]
    replaced = sum_over_groups(small, all_reduce, failed)
    pending: deque[Callable[[], None]] = deque()
    for bucket in _buckets([g for g in gradients if g.nbytes >= IN_PLACE_BYTES]):
        if failed():
            break
        pending.append(_start_in_place(bucket, all_reduce))
        if len(pending) > 1:  # the link has the next bucket while this thread notices the end
            pending.popleft()()
    for finish in pending:
        finish()
    return replaced


def _start_in_place(
    bucket: list[torch.Tensor], all_reduce: Callable[[torch.Tensor], Callable[[], None]]
) -> Callable[[], None]:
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
    """Replace each gradient by its sum over the participating groups, in place, until a sum has
    `failed`. Returns whether any gradient was replaced.

    `all_reduce` starts a sum of a flat tensor in place and returns its wait. Buckets are copies, so
    only a few are in flight at once; the order is the same in all groups. SUM, not AVG: the loss
    weights already divide by the global batch, so the number of groups does not matter.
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
    for bucket in _buckets(gradients):
        flat = torch.cat([g.reshape(-1) for g in bucket])
        yield flat, bucket, all_reduce(flat)


def _copy_back(
    flat: torch.Tensor,
    bucket: list[torch.Tensor],
    wait: Callable[[], None],
    failed: Callable[[], object],
) -> bool:
    wait()
    if failed():
        return False
    for g, summed in zip(bucket, flat.split([g.numel() for g in bucket]), strict=True):
        g.copy_(summed.view_as(g))
    return True


def _buckets(gradients: list[torch.Tensor]) -> Iterable[list[torch.Tensor]]:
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
