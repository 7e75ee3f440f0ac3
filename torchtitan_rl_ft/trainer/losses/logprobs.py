"""The log-probs of a micro-batch's answer tokens, without gradients."""

from __future__ import annotations

from typing import Any

import torch

from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.recorder import Recorder


def packed_logprobs(
    model: Any, micro_batch: MicroBatch, labels_BAC: torch.Tensor, recorder: Recorder
) -> torch.Tensor:
    """[A], and 0 for untrained tokens. The arithmetic is that of the training pass, so equal
    weights give equal numbers, unless a compiler fuses the two passes differently."""
    with recorder.recording() as chunks:
        packed_loss(model, recorder, micro_batch, labels_BAC)
    return torch.cat(chunks)[: labels_BAC.shape[1]]
