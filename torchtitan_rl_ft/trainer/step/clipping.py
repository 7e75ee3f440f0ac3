"""Clips gradients whose norms are known, without reading them again."""

from __future__ import annotations

import torch


def clip_with_norms(gradients: list[torch.Tensor], norms: torch.Tensor, max_norm: float) -> float:
    """Like `torch.nn.utils.clip_grad_norm_`, given each gradient's norm. Returns the total norm.

    The caller waits for the norm anyway, so a multiplication by 1 can be skipped for free.
    """
    total = torch.linalg.vector_norm(norms)
    factor = max_norm / (total + 1e-6)
    if not factor >= 1:
        torch._foreach_mul_(gradients, factor)
    return float(total)
