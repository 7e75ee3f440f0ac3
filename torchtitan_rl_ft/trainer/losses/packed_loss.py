"""The loss of a packed row, with logits for answer tokens only and one chunk at a time."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torchtitan.components.loss import BaseLoss, ChunkedLossWrapper

from torchtitan_rl_ft.platform.packed_attention import packed_mask
from torchtitan_rl_ft.trainer.losses.packing import PackedRow

# Answer tokens whose logits exist at a time. A GPU needs larger products to run at full speed.
CPU_CHUNK_TOKENS = 256
GPU_CHUNK_TOKENS = 1024


def packed_loss(
    model: Any, loss: BaseLoss, row: PackedRow, labels_BAC: torch.Tensor
) -> torch.Tensor:
    """Run the TorchTitan decoder `model` on `row`, on the device of the labels.

    The output layer's backward pass runs here, chunk by chunk; `backward()` of the result runs the
    rest. FSDP ranks may have different numbers of chunks: only the last one reduces gradients.
    """
    device, answers = labels_BAC.device, labels_BAC.shape[1]
    limit = CPU_CHUNK_TOKENS if device.type == "cpu" else GPU_CHUNK_TOKENS
    chunks = max(1, -(-answers // limit))
    # Chunks have one size and are never empty. Padded labels have weight 0.
    padding = -answers % chunks if answers else 1
    predictors_A = F.pad(row.predictors_A, (0, padding)).to(device)
    hidden_BAD = _hidden_states(model, row, device).index_select(1, predictors_A)
    chunked = ChunkedLossWrapper(ChunkedLossWrapper.Config(num_chunks=chunks))
    chunked.loss_fn = loss
    chunked.set_lm_head(model.lm_head)
    return chunked(hidden_BAD, F.pad(labels_BAC, (0, 0, 0, padding)))[0]


def _hidden_states(model: Any, row: PackedRow, device: torch.device) -> torch.Tensor:
    mask = packed_mask(model.config.first_attention.inner_attention, row.ends_S.to(device))
    positions_BS = row.positions_BS.to(device)
    model._skip_lm_head = True
    try:
        return model(row.input_BS.to(device), positions=positions_BS, attention_masks=mask)
    finally:
        model._skip_lm_head = False
