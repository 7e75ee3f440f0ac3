"""The dimensions of a model that determine how much memory it needs."""

from __future__ import annotations

import math
from dataclasses import dataclass

from torchtitan_rl_ft.models.architecture import Architecture, Experts


@dataclass(frozen=True, kw_only=True)
class ModelSize:
    parameters: int
    layers: int
    vocab_size: int
    dim: int
    hidden_dim: int
    q_dim: int
    """Query heads times their size."""

    kv_dim: int
    tied_embeddings: bool
    experts: Experts | None = None

    @classmethod
    def of(cls, arch: Architecture) -> ModelSize:
        return cls(
            parameters=sum(map(math.prod, arch.tensor_shapes().values())),
            layers=arch.layers,
            vocab_size=arch.vocab_size,
            dim=arch.dim,
            hidden_dim=arch.hidden_dim,
            q_dim=arch.heads * arch.head_dim,
            kv_dim=arch.kv_heads * arch.head_dim,
            tied_embeddings=arch.tied_embeddings,
            experts=arch.experts,
        )

    @property
    def in_experts(self) -> int:
        count = self.experts.count if self.experts else 0
        return self.layers * count * 3 * self.dim * self.hidden_dim

    def used_by(self, tokens: float) -> int:
        """The parameters that a pass over so many tokens reads, if they are routed at random."""
        idle = (1 - self.experts.active / self.experts.count) ** tokens if self.experts else 0
        return self.parameters - round(idle * self.in_experts)

    @property
    def head(self) -> int:
        """The parameters of the output layer, and of the embedding."""
        return self.vocab_size * self.dim

    @property
    def outside_layers(self) -> int:
        return self.head * (1 if self.tied_embeddings else 2)

    @property
    def per_layer(self) -> int:
        return (self.parameters - self.outside_layers) // self.layers
