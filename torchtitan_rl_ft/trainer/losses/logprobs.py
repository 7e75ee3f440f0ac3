"""The log-probs of a row's answer tokens, without gradients."""

from __future__ import annotations

from typing import Any

import torch

from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.rows import MicroBatch


@torch.no_grad()
def row_logprobs(
    model: Any, row: MicroBatch, labels_BAC: torch.Tensor, temperature: float
) -> torch.Tensor:
    """[A], and 0 for untrained tokens. The arithmetic is that of the training pass, so equal
    weights give equal numbers."""
    recorder = PolicyLoss(PolicyLoss.Config(temperature=temperature, record=True))
    packed_loss(model, recorder, row, labels_BAC)
    return recorder.take_logprobs().flatten()[: labels_BAC.shape[1]]
