"""The log-probs of a micro-batch's answer tokens, without gradients."""

from __future__ import annotations

from typing import Any

import torch

from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.recorder import Recorder


def packed_logprobs(
    model: Any,
    micro_batch: MicroBatch,
    labels_BAC: torch.Tensor,
    recorder: Recorder,
    *,
    with_masses: bool = False,
) -> torch.Tensor:
    """Return the log-probs, [A], which are 0 for untrained tokens. `with_masses` returns both of
    the recorder's numbers instead, [A, 2].

    The arithmetic is that of the training pass, so equal weights give equal numbers, unless a
    compiler fuses the two passes differently.
    """
    with recorder.recording() as chunks:
        packed_loss(model, recorder, micro_batch, labels_BAC)
    recorded_A2 = torch.cat(chunks)[: labels_BAC.shape[1]]
    return recorded_A2 if with_masses else recorded_A2[:, 0]
