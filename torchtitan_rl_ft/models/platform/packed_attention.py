"""Attention over a micro-batch, with one mask rule for FlexAttention and for the CPU.

A micro-batch is a prefix tree in depth-first order (trainer/losses/packing.py). `ends_S[k]` is the
index after the last descendant of token k, so a query attends to itself and its ancestors.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, override

import torch
import torch.nn.functional as F
from torch.nn.attention.flex_attention import BlockMask
from torchtitan.models.common.attention import FlexAttention, ScaledDotProductAttention

QUERY_BLOCK = 128


def attends(ends_S: torch.Tensor, query: torch.Tensor, key: torch.Tensor) -> torch.Tensor:
    """Whether the token at index `query` attends to the one at index `key`."""
    return (key <= query) & (query < ends_S[key])


Rule = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]


def _rule(ends_S: torch.Tensor, oldest_S: torch.Tensor | None, positions_S: Any) -> Rule:
    """`oldest_S` is the first position within each query's sliding window."""
    if oldest_S is None:
        return lambda query, key: attends(ends_S, query, key)
    return lambda query, key: attends(ends_S, query, key) & (positions_S[key] >= oldest_S[query])


class DenseBlocks:
    """The mask of a micro-batch as one dense bias per block of queries, over the keys that the
    block can see. Its size grows with micro-batch length times sample length, not with the square
    of the micro-batch."""

    def __init__(self, ends_S: torch.Tensor, rule: Rule) -> None:
        self.rule = rule
        keys, self.biases = [], []
        for queries in torch.arange(len(ends_S), device=ends_S.device).split(QUERY_BLOCK):
            visible = torch.nonzero(ends_S[: queries[-1] + 1] > queries[0]).flatten()
            allowed = rule(queries[:, None], visible[None, :])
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

    @override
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
        if torch.compiler.is_compiling():  # blocks of varying sizes would recompile for each pass
            index = torch.arange(q_BLNH.shape[1], device=q_BLNH.device)
            mask = attention_masks.rule(index[:, None], index[None, :])
            q, k, v = (x.transpose(1, 2) for x in (q_BLNH, k_BLNH, v_BLNH))
            return F.scaled_dot_product_attention(q, k, v, mask, **options).transpose(1, 2)
        blocks = zip(
            q_BLNH.transpose(1, 2).split(QUERY_BLOCK, dim=2),
            attention_masks.visible(k_BLNH),
            attention_masks.visible(v_BLNH),
            attention_masks.biases,
            strict=True,
        )
        outputs = [F.scaled_dot_product_attention(*block, **options) for block in blocks]
        return torch.cat([out.transpose(1, 2) for out in outputs], dim=1)


def packed_mask(
    inner_attention: object,
    ends_S: torch.Tensor,
    positions_S: Any = None,
    window: int | None = None,
) -> BlockMask | DenseBlocks:
    """The `attention_masks` of a micro-batch for a model with this inner attention config. A
    sliding `window` counts positions in a sample, not in the micro-batch, and includes the
    query."""
    oldest_S = None if window is None else positions_S - window + 1
    if not isinstance(inner_attention, FlexAttention.Config):
        return DenseBlocks(ends_S, _rule(ends_S, oldest_S, positions_S))
    unchecked = inner_attention.kernel_options.get("IS_DIVISIBLE")
    if unchecked and len(ends_S) % (block := length_multiple(inner_attention)):
        raise ValueError(
            f"a micro-batch of {len(ends_S)} tokens must be padded to a multiple of {block}"
        )
    return _block_mask(ends_S, oldest_S, positions_S, *_block_sizes(inner_attention))


def length_multiple(inner_attention: object) -> int:
    """The number that the length of a micro-batch should be a multiple of."""
    flex = isinstance(inner_attention, FlexAttention.Config)
    return math.lcm(*_block_sizes(inner_attention)) if flex else 8


def _block_sizes(flex: FlexAttention.Config) -> tuple[int, int]:
    size = flex.block_size
    return (size, size) if isinstance(size, int) else size


def _block_mask(
    ends_S: torch.Tensor,
    oldest_S: torch.Tensor | None,
    positions_S: Any,
    query_block: int,
    key_block: int,
) -> BlockMask:
    """What `create_block_mask` returns for `attends`, without evaluating it for all pairs of tokens
    and without compiling. Dimension key: Q blocks of queries, K blocks of keys."""
    length, device = len(ends_S), ends_S.device
    query_Q1 = torch.arange(0, length, query_block, device=device)[:, None]  # the first of each
    key_K = torch.arange(0, length, key_block, device=device)
    by_block = F.pad(ends_S, (0, -length % key_block)).view(-1, key_block)
    some_QK = (key_K < query_Q1 + query_block) & (query_Q1 < by_block.amax(1))
    full_QK = (key_K + key_block - 1 <= query_Q1) & (query_Q1 + query_block <= by_block.amin(1))
    if oldest_S is not None:
        oldest, keys = _extremes(oldest_S, query_block), _extremes(positions_S, key_block)
        some_QK &= keys.max >= oldest.min[:, None]
        full_QK &= keys.min >= oldest.max[:, None]
    rule = _rule(ends_S, oldest_S, positions_S)
    return BlockMask.from_kv_blocks(
        *_listed(some_QK & ~full_QK),
        *_listed(full_QK),
        BLOCK_SIZE=(query_block, key_block),
        mask_mod=lambda batch, head, query, key: rule(query, key),
        seq_lengths=(length, length),
    )


def _extremes(values_S: torch.Tensor, block: int) -> Any:
    padded = torch.cat([values_S, values_S[-1:].expand(-len(values_S) % block)])
    return padded.view(-1, block).aminmax(dim=1)


def _listed(blocks_QK: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """For each block of queries, the number of its key blocks, and their indices first."""
    blocks = blocks_QK[None, None].int()
    return blocks.sum(-1).int(), blocks.argsort(dim=-1, descending=True, stable=True).int()
