"""The loss of a packed row, with logits for answer tokens only and one chunk at a time."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch.distributed.tensor import DTensor

from torchtitan_rl_ft.platform.packed_attention import packed_mask
from torchtitan_rl_ft.trainer.losses.rows import MicroBatch
from torchtitan_rl_ft.trainer.titan import BaseLoss, ChunkedLossWrapper

# Answer tokens whose logits exist at a time. A GPU needs larger products to run at full speed.
CPU_CHUNK_TOKENS = 256
GPU_CHUNK_TOKENS = 1024


def packed_loss(
    model: Any, loss: BaseLoss, row: MicroBatch, labels_BAC: torch.Tensor, chunk_tokens: int = 0
) -> torch.Tensor:
    """Run the TorchTitan decoder `model` on `row`, on the device of the labels.

    The output layer's backward pass runs here, chunk by chunk; `backward()` of the result runs the
    rest. FSDP ranks may have different numbers of chunks: only the last one reduces gradients.
    """
    device, answers = labels_BAC.device, labels_BAC.shape[1]
    limit = chunk_tokens or (CPU_CHUNK_TOKENS if device.type == "cpu" else GPU_CHUNK_TOKENS)
    chunks = max(1, -(-answers // limit))
    # Chunks have one size. It is at least 2, because a compiled loss would specialize on 1. Padded
    # labels have weight 0.
    padding = max(-answers % chunks, 2 - answers)
    predictors_A = F.pad(row.predictors_A, (0, padding)).to(device)
    hidden_BAD = _select(_hidden_states(model, row, device), predictors_A)
    chunked = ChunkedLossWrapper(ChunkedLossWrapper.Config(num_chunks=chunks))
    chunked.loss_fn = loss
    chunked.set_lm_head(model.lm_head)
    return chunked(hidden_BAD, F.pad(labels_BAC, (0, 0, 0, padding)))[0]


def _hidden_states(model: Any, row: MicroBatch, device: torch.device) -> torch.Tensor:
    mask = packed_mask(model.config.first_attention.inner_attention, row.ends_S.to(device))
    input_BS, positions_BS = row.input_BS.to(device), row.positions_BS.to(device)
    model._skip_lm_head = True
    try:
        return model(input_BS, positions=positions_BS, attention_masks=mask)
    finally:
        model._skip_lm_head = False


def _select(hidden_BSD: torch.Tensor, index_A: torch.Tensor) -> torch.Tensor:
    """After the last norm, each rank has its whole row under any SPMD backend."""
    if not isinstance(hidden_BSD, DTensor):
        return hidden_BSD.index_select(1, index_A)
    local_BAD = hidden_BSD.to_local().index_select(1, index_A)
    return DTensor.from_local(local_BAD, hidden_BSD.device_mesh, hidden_BSD.placements)
