"""The dimensions of a model that determine how much memory it needs."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.models.architecture import Architecture, Experts
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.families.wrapped import WrappedArchitecture
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.tower_size import TowerSize, read_tower


@dataclass(frozen=True, kw_only=True)
class Recurrence:
    """The linear-attention layers of Qwen3.5, which have a state in place of a KV cache."""

    layers: int = 0
    heads: int = 0
    key_heads: int = 0
    key_dim: int = 0
    value_dim: int = 0

    @classmethod
    def of(cls, arch: Architecture) -> Recurrence:
        if not isinstance(arch, WrappedArchitecture) or arch.text["model_type"] != "qwen3_5_text":
            return cls()
        return cls(
            layers=arch.layers - arch.layers // arch.text["full_attention_interval"],
            heads=arch.text["linear_num_value_heads"],
            key_heads=arch.text.get("linear_num_key_heads", 16),
            key_dim=arch.text["linear_key_head_dim"],
            value_dim=arch.text["linear_value_head_dim"],
        )

    @property
    def state_bytes(self) -> int:
        """What an engine keeps for one sample, in float32."""
        return 4 * self.layers * self.heads * self.key_dim * self.value_dim

    def activation_bytes(self, item_bytes: int) -> int:
        """What one layer keeps per token for the backward pass, most of it in float32. This is a
        fit to transformers' PyTorch code."""
        return self.heads * ((20 + 10 * item_bytes) * (self.key_dim + self.value_dim) + 1200)


@dataclass(frozen=True, kw_only=True)
class Dimensions:
    """What config.json alone gives. Counting the parameters may have to wait for transformers."""

    layers: int
    vocab_size: int
    dim: int
    hidden_dim: int
    q_dim: int
    """Query heads times their size."""

    kv_dim: int
    tied_embeddings: bool
    heads: int = 1
    kv_heads: int = 1
    positions: int = 0
    """The context length that an engine has by default."""

    sliding_window: bool = False
    experts: Experts | None = None
    recurrence: Recurrence = Recurrence()
    qk_norm: bool = False
    wrapped: str = ""
    """The `model_type` of a model that trainers take from transformers."""

    copies_kv_heads: bool = True
    """Whether an engine can have more ranks than KV heads. OLMo 2 normalizes across its heads,
    and SGLang only splits the layers of a family that it takes from transformers."""

    splits_embedding: bool = True
    """Whether an engine's ranks share the embedding. With Gemma 3, each holds all of it."""

    has_attention_groups: bool = False
    """Whether an engine can have data-parallel attention. SGLang's other families split their
    heads over all ranks, but their KV cache over the ranks of a group."""

    tower: TowerSize | None = None
    image_bytes: int | None = None
    """The size of the images in the job's data. None if that has not been read."""

    @classmethod
    def of(cls, arch: Architecture, tower: TowerSize | None = None) -> Dimensions:
        text = arch.text if isinstance(arch, WrappedArchitecture) else {}
        family = text.get("model_type")
        return Dimensions(
            layers=arch.layers,
            vocab_size=arch.vocab_size,
            dim=arch.dim,
            hidden_dim=arch.hidden_dim,
            q_dim=arch.heads * arch.head_dim,
            kv_dim=arch.kv_heads * arch.head_dim,
            tied_embeddings=arch.tied_embeddings,
            heads=arch.heads,
            kv_heads=arch.kv_heads,
            positions=max(text.get("max_position_embeddings", 0), arch.context()[0]),
            sliding_window=text.get("sliding_window") is not None,
            experts=arch.experts,
            recurrence=Recurrence.of(arch),
            qk_norm=arch.qk_norm,
            wrapped=family or "",
            copies_kv_heads=family not in ("olmo2", "seed_oss", "smollm3"),
            splits_embedding=family != "gemma3_text",
            has_attention_groups=family == "qwen3_5_text" if family else arch.qk_norm,
            tower=tower,
        )

    @property
    def attention_layers(self) -> int:
        """Those with keys and values, and not a recurrent state."""
        return self.layers - self.recurrence.layers


def read_dimensions(folder: Path) -> Dimensions | None:
    """None unless the folder holds a model of a known family. SGLang serves more."""
    try:
        return Dimensions.of(read_architecture(folder), read_tower(folder))
    except (ModelConfigError, OSError):
        return None


@dataclass(frozen=True, kw_only=True)
class ModelSize(Dimensions):
    parameters: int
    """Those of the trainer's model, without an adapter."""

    carried: int = 0
    """Parameters that are published and exported, but not trained. They include the tower."""

    adapter: int = 0
    """The parameters of a LoRA adapter, which are then the only trained ones."""

    @classmethod
    def of(
        cls,
        arch: Architecture,
        tower: TowerSize | None = None,
        *,
        carried: int = 0,
        adapter: int = 0,
    ) -> ModelSize:
        return cls(
            **vars(Dimensions.of(arch, tower)),
            parameters=sum(map(math.prod, arch.tensor_shapes().values())),
            carried=max(carried, tower.parameters if tower else 0),
            adapter=adapter,
        )

    def __str__(self) -> str:
        parts = [f"{self.parameters:,} parameters in {self.layers} layers"]
        if self.experts:
            experts = f"{self.experts.active} of {self.experts.count} experts"
            parts.append(f"{self.used_by(1):,} active per token ({experts})")
        if self.carried:
            parts.append(f"{self.carried:,} more are carried untrained")
        if self.adapter:
            parts.append(f"LoRA trains {self.adapter:,}")
        return "; ".join(parts)

    @property
    def published(self) -> int:
        return self.parameters + self.carried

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
    def rotary_bytes(self) -> int:
        """The sines and cosines of one position, which each of TorchTitan's layers holds."""
        return 0 if self.wrapped else 8 * self.q_dim // self.heads

    @property
    def outside_layers(self) -> int:
        return self.head * (1 if self.tied_embeddings else 2)

    @property
    def per_layer(self) -> int:
        return (self.parameters - self.outside_layers) // self.layers
