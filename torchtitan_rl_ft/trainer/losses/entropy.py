"""Log-probs and entropies from one softmax. TorchTitan's take three, and its entropy can have no
gradient."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch.distributed.tensor import DTensor, Replicate

from torchtitan_rl_ft.trainer.titan import (
    IGNORE_INDEX,
    current_spmd_mesh,
    dist_utils,
    spmd,
    spmd_mesh_size,
)


def every_logprob(logits_BSV: torch.Tensor) -> torch.Tensor:
    """Return the float32 log-probs of the whole vocabulary."""
    return _whole_vocabulary(logits_BSV).float().log_softmax(-1)


def target_logprobs(every_BSV: torch.Tensor, targets_BS: torch.Tensor) -> torch.Tensor:
    """Return the log-prob of each target, or 0 where the target is IGNORE_INDEX."""
    losses = F.nll_loss(
        every_BSV.flatten(0, 1), targets_BS.flatten(), reduction="none", ignore_index=IGNORE_INDEX
    )
    return -losses.view_as(targets_BS)


def entropies(every_BSV: torch.Tensor, *, gradient: bool) -> torch.Tensor:
    """Return the entropy at each position. Its gradient keeps another copy of the logits."""
    if gradient:
        terms_BSV = every_BSV.exp() * every_BSV
    else:
        terms_BSV = every_BSV.detach().exp().mul_(every_BSV.detach())
    return -terms_BSV.sum(-1)


def _whole_vocabulary(logits_BSV: torch.Tensor) -> torch.Tensor:
    """Gather the shards of tensor parallelism, as TorchTitan's `compute_logprobs` does."""
    if isinstance(logits_BSV, DTensor):
        whole = [
            Replicate() if p.is_shard(2) or p.is_shard(-1) else p for p in logits_BSV.placements
        ]
        return logits_BSV.redistribute(placements=whole).to_local()
    if dist_utils.get_spmd_backend() == "spmd_types" and spmd_mesh_size("tp") > 1:
        mesh = current_spmd_mesh()
        assert mesh is not None
        return spmd.redistribute(logits_BSV, mesh.get_group("tp"), src=spmd.S(-1), dst=spmd.I)
    return logits_BSV
