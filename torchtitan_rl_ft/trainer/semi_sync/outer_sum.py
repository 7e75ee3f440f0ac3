"""Sums of pseudo-gradients over the replica groups, exact or quantized to 8 or 4 bits.

The quantized sum follows `torchft.collectives.allreduce_quantized`, which needs Triton and an
accelerator. Each group adds up one slice of the tensor in float32 and sends the quantized result
to all. Every group decodes the same bytes, its own slice included, so all get the same bits.
Two groups at 4 bits swap their whole tensors instead (`_PairSum`).

Shape suffixes: P groups, B blocks per slice, V values per block, W bytes per encoded block.

On a link of 200 Mbit/s, exchanging as many values as SmolLM2-135M has took 12 s with 8 bits and
3.6 s with 4 (`python -m benchmarks.semi_sync`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import torch

from torchtitan_rl_ft.trainer.replica.gradients import BUCKET_BYTES
from torchtitan_rl_ft.trainer.replica.group import ReplicaGroup

BLOCK = 256
"""Values that share one float32 scale."""

LEVELS = {8: 127, 4: 7}
"""The largest integer, by bits. Adam moves all weights about equally far, so even steps fit a
pseudo-gradient better than the powers of two of Streaming DiLoCo's E3M0."""

PIECE = BUCKET_BYTES // 4
"""Values per message of a pair, so that a large tensor is sent while the rest of it is encoded."""


class PendingSum(Protocol):
    """An in-place sum in flight. All groups must make the same calls in the same order. A failure
    does not raise: the tensor is undefined and the group refuses the commit."""

    def advance(self) -> None:
        """Start the second round of communication, if there is one. Calling it is optional."""

    def wait(self) -> None:
        """Block until the tensor holds the sum."""


def start_sum(
    group: ReplicaGroup, flat: torch.Tensor, participants: int, *, bits: int | None
) -> PendingSum:
    """Without `bits`, the sum is exact. A group that is alone sends nothing, so it does not
    quantize."""
    if bits is None or participants <= 1 or not flat.numel():
        return _ExactSum(group, flat)
    if participants == 2 and bits == 4:  # at 8 bits, it would change the results of existing runs
        return _PairSum(group, flat, bits)
    return _QuantizedSum(group, flat, participants, bits)


def encode(blocks: torch.Tensor, bits: int) -> torch.Tensor:
    """float32 [..., V] to int8 [..., W]: the rounded values, then the four bytes of their scale.
    At 4 bits, a byte holds one value from each half of the block. A block with a non-finite value
    gets a non-finite scale."""
    scratch = blocks.abs()
    largest = scratch.amax(dim=-1, keepdim=True)
    scales = (largest / LEVELS[bits]).clamp_min_(torch.finfo(torch.float32).tiny)
    values = torch.div(blocks, scales, out=scratch).nan_to_num_().round_().to(torch.int8)
    if bits == 4:
        high, low = values.chunk(2, dim=-1)
        values = (high << 4) | (low & 15)
    return torch.cat([values, scales.view(torch.int8)], dim=-1)


def decode(encoded: torch.Tensor, bits: int) -> torch.Tensor:
    """int8 [..., W] to float32 [..., V]."""
    values, scales = encoded[..., :-4], encoded[..., -4:].view(torch.float32)
    if bits == 4:
        values = torch.cat([values, values << 4], dim=-1) >> 4  # the shift extends the sign
    return values.float().mul_(scales)


def _blocks(flat: torch.Tensor, slices: int) -> torch.Tensor:
    """float32 [slices, B, V], padded with zeros."""
    missing = -len(flat) % (slices * BLOCK)
    if missing:
        flat = torch.nn.functional.pad(flat, (0, missing))
    return flat.float().view(slices, -1, BLOCK)


class _ExactSum:
    def __init__(self, group: ReplicaGroup, flat: torch.Tensor) -> None:
        self._wait = group.all_reduce(flat)

    def advance(self) -> None:
        """An all-reduce has one round."""

    def wait(self) -> None:
        self._wait()


class _PairSum:
    """Each of two groups gets the other's whole tensor. That takes as many bytes as two rounds of
    halves, and the sum is not rounded again.

    The swap is an all-reduce of the bytes modulo 256, from which a group subtracts its own. gloo's
    all-to-all sends before it asks to receive, so the two directions of a link would take turns.
    """

    def __init__(self, group: ReplicaGroup, flat: torch.Tensor, bits: int) -> None:
        self._bits = bits
        self._swaps: list[tuple[torch.Tensor, torch.Tensor, torch.Tensor, Callable[[], None]]] = []
        for piece in flat.split(PIECE):
            own = encode(_blocks(piece, 1), bits).view(torch.uint8)
            both = own.clone()
            self._swaps.append((piece, own, both, group.all_reduce(both)))

    def advance(self) -> None:
        """A swap has one round."""

    def wait(self) -> None:
        for piece, own, both, wait in self._swaps:
            wait()
            ours, theirs = (decode(x.view(torch.int8), self._bits) for x in (own, both - own))
            # a + b has the same bits as b + a. A fused multiply-add would not.
            piece.copy_(ours.add_(theirs).flatten()[: len(piece)])


class _QuantizedSum:
    def __init__(
        self, group: ReplicaGroup, flat: torch.Tensor, participants: int, bits: int
    ) -> None:
        self._group, self._flat, self._bits = group, flat, bits
        self._reduced = False
        self._exchange(encode(_blocks(flat, participants), bits))

    def advance(self) -> None:
        if self._reduced:
            return
        self._reduced = True
        self._wait()
        slice_BW = encode(decode(self._received_PBW, self._bits).sum(dim=0), self._bits)
        # Not torchft's coalesced all-gather, which corrupts the heap on gloo
        # (models/platform/gloo.py).
        self._exchange(slice_BW.expand_as(self._received_PBW).contiguous())

    def wait(self) -> None:
        self.advance()
        self._wait()
        self._flat.copy_(decode(self._received_PBW, self._bits).flatten()[: len(self._flat)])

    def _exchange(self, sent_PBW: torch.Tensor) -> None:
        self._received_PBW = torch.zeros_like(sent_PBW)
        self._wait = self._group.all_to_all(self._received_PBW, sent_PBW)
