"""Attention over a packed row, with one mask rule for FlexAttention and for the CPU.

A packed row is a prefix tree in depth-first order (trainer/losses/packing.py). `ends_S[k]` is the
index after the last descendant of token k, so a query attends to itself and its ancestors.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch.nn.attention.flex_attention import BlockMask
from torchtitan.models.common.attention import (
    FlexAttention,
    ScaledDotProductAttention,
    create_attention_mask,
)

QUERY_BLOCK = 128


def attends(ends_S: torch.Tensor, query: torch.Tensor, key: torch.Tensor) -> torch.Tensor:
    """Whether the token at index `query` attends to the one at index `key`."""
    return (key <= query) & (query < ends_S[key])


class DenseBlocks:
    """The mask of a row as one dense bias per block of queries, over the keys that the block can
    see. Its size grows with row length times sample length, not with the square of the row."""

    def __init__(self, ends_S: torch.Tensor) -> None:
        keys, self.biases = [], []
        for queries in torch.arange(len(ends_S), device=ends_S.device).split(QUERY_BLOCK):
            visible = torch.nonzero(ends_S[: queries[-1] + 1] > queries[0]).flatten()
            allowed = attends(ends_S, queries[:, None], visible[None, :])
            keys.append(visible)
            self.biases.append(torch.where(allowed, 0.0, -torch.inf))
        self._keys, self._sizes = torch.cat(keys), [len(k) for k in keys]

    def visible(self, x_BLNH: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """The keys or values of each block, [B, N, visible, H]."""
        return x_BLNH.index_select(1, self._keys).transpose(1, 2).split(self._sizes, dim=2)


class BlockwiseAttention(ScaledDotProductAttention):
    """SDPA that also takes `DenseBlocks`. FlexAttention has no backward pass on a CPU."""

    @dataclass(kw_only=True, slots=True)
    class Config(ScaledDotProductAttention.Config):
        pass

    def forward(
        self,
        q_BLNH: torch.Tensor,
        k_BLNH: torch.Tensor,
        v_BLNH: torch.Tensor,
        *,
        attention_masks: Any = None,
        scale: float | None = None,
        enable_gqa: bool = False,
        **kwargs: Any,
    ) -> torch.Tensor:
        options: dict[str, Any] = {"scale": scale, "enable_gqa": enable_gqa}
        if attention_masks is None:
            return super().forward(q_BLNH, k_BLNH, v_BLNH, **options, **kwargs)
        blocks = zip(
            q_BLNH.transpose(1, 2).split(QUERY_BLOCK, dim=2),
            attention_masks.visible(k_BLNH),
            attention_masks.visible(v_BLNH),
            attention_masks.biases,
            strict=True,
        )
        outputs = [F.scaled_dot_product_attention(*block, **options) for block in blocks]
        return torch.cat([out.transpose(1, 2) for out in outputs], dim=1)


def packed_mask(inner_attention: object, ends_S: torch.Tensor) -> BlockMask | DenseBlocks:
    """The `attention_masks` of a packed row for a model with this inner attention config."""
    if not isinstance(inner_attention, FlexAttention.Config):
        return DenseBlocks(ends_S)
    return create_attention_mask(
        lambda row, head, query, key: attends(ends_S, query, key),
        1,
        None,
        len(ends_S),
        len(ends_S),
        device=ends_S.device,
        BLOCK_SIZE=inner_attention.block_size,
    )
