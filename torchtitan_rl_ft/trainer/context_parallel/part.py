"""The tokens of a micro-batch that one rank computes.

Dimension key: S positions, A answer tokens.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.distributed as dist


@dataclass(frozen=True)
class ContextPart:
    """Every `degree`-th token. With a contiguous piece each, one rank would get the prompt and
    another the answer, and so all the work of the output layer."""

    rank: int = 0
    degree: int = 1
    group: dist.ProcessGroup | None = None

    def tokens(self, x_BS: torch.Tensor) -> torch.Tensor:
        return x_BS if self.degree == 1 else x_BS[:, self.rank :: self.degree].contiguous()

    def answers(self, predictors_A: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """The indices of the answer tokens that this part predicts, and their predictors in it."""
        own = torch.nonzero(predictors_A % self.degree == self.rank).flatten()
        return own, predictors_A[own] // self.degree

    def sum(self, *tensors: torch.Tensor) -> list[torch.Tensor]:
        """The sums over all parts of the micro-batch, in one collective."""
        flat = torch.cat([t.flatten().double() for t in tensors])
        dist.all_reduce(flat, group=self.group)
        sums = flat.split([t.numel() for t in tensors])
        return [total.view_as(t).to(t.dtype) for total, t in zip(sums, tensors, strict=True)]


def part_of(model: object) -> ContextPart:
    """The whole micro-batch, unless the model is context-parallel (layout.py)."""
    return getattr(model, "context_part", ContextPart())
