"""The dimensions of a model that determine how much memory it needs."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.models.architecture import Architecture, Experts
from torchtitan_rl_ft.models.attention_size import Attention, Latent, global_attention
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.families.family import SOFT_CAP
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
        if not isinstance(arch, WrappedArchitecture) or "full_attention_interval" not in arch.text:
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

    sliding_window: int = 0
    global_attention: Attention | None = None
    """The layers that the three sizes of attention above do not describe."""

    latent: Latent | None = None
    soft_cap: bool = False
    experts: Experts | None = None
    recurrence: Recurrence = Recurrence()
    qk_norm: bool = False
    wrapped: str = ""
    """The `model_type` of a model that trainers take from transformers."""

    copies_kv_heads: bool = True
    """Whether an engine can have more ranks than KV heads. OLMo 2 normalizes across its heads,
    and SGLang only splits the layers of a family that it takes from transformers."""

    splits_embedding: bool = True
    """Whether an engine's ranks share the embedding. With Gemma, each holds all of it."""

    has_attention_groups: bool = False
    """Whether an engine can have data-parallel attention. SGLang's other families split their
    heads over all ranks, but their KV cache over the ranks of a group."""

    tower: TowerSize | None = None
    image_bytes: int | None = None
    """The size of the images in the job's data. None if that has not been read."""

    @classmethod
    def of(cls, arch: Architecture, tower: TowerSize | None = None) -> Dimensions:
        text = arch.text if isinstance(arch, WrappedArchitecture) else {}
        family = text.get("model_type", "")
        recurrence, latent = Recurrence.of(arch), Latent.of(text)
        groups = latent or recurrence.layers or family in ("glm4_moe", "qwen3_vl_text")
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
            sliding_window=text.get("sliding_window") or 0,
            global_attention=global_attention(text),
            latent=latent,
            soft_cap=bool(text.get(SOFT_CAP)),
            experts=arch.experts,
            recurrence=recurrence,
            qk_norm=arch.qk_norm,
            wrapped=family,
            copies_kv_heads=family not in ("olmo2", "seed_oss", "smollm3"),
            splits_embedding=not family.startswith("gemma"),
            has_attention_groups=bool(groups) if family else arch.qk_norm,
            tower=tower,
        )

    @property
    def attention_layers(self) -> int:
        """Those with keys and values, and not a recurrent state."""
        return self.layers - self.recurrence.layers

    @property
    def attention(self) -> list[Attention]:
        """Those layers, by their sizes."""
        other = self.global_attention
        usual = Attention(
            layers=self.attention_layers - (other.layers if other else 0),
            q_dim=self.q_dim,
            kv_dim=self.kv_dim,
            kv_heads=self.kv_heads,
            window=self.sliding_window if other else 0,
        )
        return [usual, other] if other else [usual]

    @property
    def expert_layers(self) -> int:
        return self.layers - self.experts.dense_layers if self.experts else 0

    @property
    def latent_expansion(self) -> int:
        """The keys and values that one layer makes from a token's latent vector."""
        latent = self.latent
        if not latent:
            return 0
        return self.kv_dim - self.heads * latent.rope_dim + latent.value_dim

    @property
    def mlp_widths(self) -> list[int]:
        """Those of the MLPs that every token passes."""
        experts = self.experts
        if not experts:
            return [self.hidden_dim]
        dense = experts.dense_width if experts.dense_layers else 0
        return [width for width in (experts.shared_width, dense) if width]

    def mlp_parameters(self, width: int) -> int:
        return 3 * self.dim * width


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

    unserved: int = 0
    """Those of them that engines do not load: layers of experts for multi-token prediction."""

    adapter: int = 0
    """The parameters of a LoRA adapter, which are then the only trained ones."""

    norms: int = 2
    """How often a layer normalizes a vector of the size `dim`, outside its attention."""

    head_norms: bool = False
    """Whether it normalizes its queries and keys."""

    @classmethod
    def of(
        cls,
        arch: Architecture,
        tower: TowerSize | None = None,
        *,
        carried: int = 0,
        adapter: int = 0,
    ) -> ModelSize:
        shapes, in_tower = arch.tensor_shapes(), tower.parameters if tower else 0
        carried = max(carried, in_tower)
        knows_tower = tower or not arch.has_tower
        first = [name for name in shapes if name.startswith(f"{arch.decoder}layers.0.")]
        scales = [name for name in first if shapes[name] == [arch.dim] and "bias" not in name]
        return cls(
            **vars(Dimensions.of(arch, tower)),
            parameters=sum(map(math.prod, shapes.values())),
            carried=carried,
            unserved=carried - in_tower if arch.experts and knows_tower else 0,
            adapter=adapter,
            norms=sum("_attn." not in name for name in scales),
            head_norms=any(name.endswith(".q_norm.weight") for name in shapes),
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
    def served(self) -> int:
        return self.published - self.unserved

    @property
    def in_experts(self) -> int:
        """Without the shared experts, which every token passes."""
        count = self.experts.count if self.experts else 0
        return self.expert_layers * count * self.mlp_parameters(self.hidden_dim)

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

    def largest_layer(self, tensor: int = 1, expert: int = 1) -> int:
        """The most parameters of one layer on a rank, if `expert` ranks divide its experts, and
        `tensor` ranks the rest. Recurrent layers count as equal to the others."""
        rest = self.parameters - self.outside_layers - self.in_experts
        if self.global_attention:  # as if all layers had the largest attention
            sizes = [(kind.layers, kind.parameters(self.dim)) for kind in self.attention]
            rest += sum(layers * (max(n for _, n in sizes) - own) for layers, own in sizes)
        experts = self.experts
        if not experts:
            return rest // self.layers // tensor
        dense = self.mlp_parameters(experts.dense_width) if experts.dense_layers else 0
        beside = self.mlp_parameters(experts.shared_width) + experts.count * self.dim  # the router
        common = (rest - experts.dense_layers * dense - self.expert_layers * beside) // self.layers
        routed = self.in_experts // self.expert_layers // expert
        return max((common + dense) // tensor, (common + beside) // tensor + routed)
