"""Exchanges a rank's tokens for its heads before attention, and back after it.

Dimension key: B = 1 micro-batch, S positions, R ranks, L = S / R, N heads, H head size, K key-value
heads, G query heads of one of those, W = N x H.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F

from torchtitan_rl_ft.models.head_split import split_heads


def exchange_heads(attention: Any, group: dist.ProcessGroup) -> None:
    """Make an inner attention module take and return the tokens of a `ContextPart`."""
    attention.__class__ = _exchanging(type(attention), group.group_name, group.size())


@functools.cache
def _exchanging(attention: Any, group: str, ranks: int) -> type:
    """One class for all layers, so that they share their compiled code."""

    class ExchangingAttention(attention):
        # TorchTitan finds the sharding of these arguments by their names.
        def forward(
            self, q_BLNH: torch.Tensor, k_BLNH: torch.Tensor, v_BLNH: torch.Tensor, **options: Any
        ) -> torch.Tensor:
            heads, kv_heads = q_BLNH.shape[2], k_BLNH.shape[2]
            own, own_kv, copies = split_heads(heads, kv_heads, ranks)
            queries = copies * own // own_kv  # of each of the model's key-value heads, padded
            q_LKGH = _padded(q_BLNH.squeeze(0).unflatten(1, (kv_heads, -1)), queries)
            inputs = q_LKGH, _repeated(k_BLNH, copies), _repeated(v_BLNH, copies)
            q, k, v = _to_heads(inputs, [own, own_kv, own_kv], group, ranks)
            out_BSNH = super().forward(q, k, v, **{**options, "enable_gqa": own > own_kv})
            out_LNH = _to_tokens(out_BSNH, group, ranks)[:, : kv_heads * queries]
            out_LKGH = out_LNH.unflatten(1, (kv_heads, queries))[:, :, : heads // kv_heads]
            return out_LKGH.flatten(1, 2)[None]

    return ExchangingAttention


def _to_heads(
    inputs_LKGH: Sequence[torch.Tensor], heads: list[int], group: str, ranks: int
) -> list[torch.Tensor]:
    """Each input as [B, S, N, H] with so many `heads`. They travel together, with their heads
    flattened, because values may have another head size than keys."""
    sent_RLW = [
        _padded(x.flatten(1, 2), ranks * n).unflatten(1, (ranks, n)).flatten(2).transpose(0, 1)
        for x, n in zip(inputs_LKGH, heads, strict=True)
    ]
    received_LRW = _all_to_all(torch.cat(sent_RLW, dim=2), group).transpose(0, 1)
    parts = zip(received_LRW.split([x.shape[2] for x in sent_RLW], dim=2), heads, strict=True)
    return [x.reshape(1, -1, n, x.shape[2] // n) for x, n in parts]


def _to_tokens(x_BSNH: torch.Tensor, group: str, ranks: int) -> torch.Tensor:
    """[L, R x N, H]."""
    x_RLNH = x_BSNH.squeeze(0).unflatten(0, (-1, ranks)).transpose(0, 1)
    return _all_to_all(x_RLNH, group).transpose(0, 1).flatten(1, 2)


def _repeated(x_BLKH: torch.Tensor, copies: int) -> torch.Tensor:
    return x_BLKH.squeeze(0).unsqueeze(2).expand(-1, -1, copies, -1)


def _padded(x: torch.Tensor, heads: int) -> torch.Tensor:
    missing = heads - x.shape[-2]
    return F.pad(x, (0, 0, 0, missing)) if missing else x


# With torch's own operator, selective activation checkpointing would keep every result.
@torch.library.custom_op("torchtitan_rl_ft::all_to_all", mutates_args=())
def _all_to_all(x: torch.Tensor, group: str) -> torch.Tensor:
    """Send `x[r]` to rank r, and return what each rank sent to this one."""
    name: Any = group
    received, peers = x.new_empty(x.shape), dist.distributed_c10d._resolve_process_group(name)
    dist.all_to_all_single(received, x.contiguous(), group=peers)
    return received


_all_to_all.register_fake(lambda x, group: x.new_empty(x.shape))
_all_to_all.register_autograd(
    lambda ctx, gradient: (_all_to_all(gradient, ctx.group), None),
    setup_context=lambda ctx, inputs, output: setattr(ctx, "group", inputs[1]),
)
