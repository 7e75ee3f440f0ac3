"""Sums of pseudo-gradients over the replica groups, exact or quantized to 8 bits.

The quantized sum follows `torchft.collectives.allreduce_quantized`, which needs Triton and an
accelerator. Each group adds up one slice of the tensor in float32 and sends the quantized result
to all. Every group decodes the same bytes, its own slice included, so all get the same bits.

Shape suffixes: P groups, B blocks per slice, V values per block, W bytes per encoded block.
"""

from __future__ import annotations

from typing import Protocol

import torch

from torchtitan_rl_ft.trainer.replica.group import ReplicaGroup

BLOCK = 256
"""Values that share one float32 scale."""

LEVELS = 127


class PendingSum(Protocol):
    """An in-place sum in flight. All groups must make the same calls in the same order. A failure
    does not raise: the tensor is undefined and the group refuses the commit."""

    def advance(self) -> None:
        """Start the second round of communication, if there is one. Calling it is optional."""

    def wait(self) -> None:
        """Block until the tensor holds the sum."""


def start_sum(
    group: ReplicaGroup, flat: torch.Tensor, participants: int, *, quantize: bool
) -> PendingSum:
    """A group that is alone sends nothing, so it does not quantize."""
    if quantize and participants > 1 and flat.numel():
        return _QuantizedSum(group, flat, participants)
    return _ExactSum(group, flat)


def encode(blocks: torch.Tensor) -> torch.Tensor:
    """float32 [..., V] to int8 [..., W]: the rounded values, then the four bytes of their scale.
    A block with a non-finite value gets a non-finite scale."""
    largest = blocks.abs().amax(dim=-1, keepdim=True)
    scales = (largest / LEVELS).clamp_min_(torch.finfo(torch.float32).tiny)
    values = (blocks / scales).nan_to_num_().round_().to(torch.int8)
    return torch.cat([values, scales.view(torch.int8)], dim=-1)


def decode(encoded: torch.Tensor) -> torch.Tensor:
    """int8 [..., W] to float32 [..., V]."""
    return encoded[..., :BLOCK] * encoded[..., BLOCK:].view(torch.float32)


class _ExactSum:
    def __init__(self, group: ReplicaGroup, flat: torch.Tensor) -> None:
        self._wait = group.all_reduce(flat)

    def advance(self) -> None:
        """An all-reduce has one round."""

    def wait(self) -> None:
        self._wait()


class _QuantizedSum:
    def __init__(self, group: ReplicaGroup, flat: torch.Tensor, participants: int) -> None:
        self._group, self._flat = group, flat
        self._reduced = False
        padded = torch.nn.functional.pad(flat.float(), (0, -len(flat) % (participants * BLOCK)))
        self._exchange(encode(padded.view(participants, -1, BLOCK)))

    def advance(self) -> None:
        if self._reduced:
            return
        self._reduced = True
        self._wait()
        slice_BW = encode(decode(self._received_PBW).sum(dim=0))
        # Not torchft's coalesced all-gather, which corrupts the heap on gloo (platform/gloo.py).
        self._exchange(slice_BW.expand_as(self._received_PBW).contiguous())

    def wait(self) -> None:
        self.advance()
        self._wait()
        self._flat.copy_(decode(self._received_PBW).flatten()[: len(self._flat)])

    def _exchange(self, sent_PBW: torch.Tensor) -> None:
        self._received_PBW = torch.zeros_like(sent_PBW)
        self._wait = self._group.all_to_all(self._received_PBW, sent_PBW)
