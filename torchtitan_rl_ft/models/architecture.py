"""The decoder that all supported families are variants of."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, ClassVar

from torchtitan_rl_ft.models.hf_config import HFConfig, integer, number, unsupported
from torchtitan_rl_ft.models.rope import Rope, read_rope

EMBEDDING, HEAD = "model.embed_tokens.weight", "lm_head.weight"
FUSED_PARTS = {"gate_up_proj": ("gate_proj", "up_proj"), "down_proj": ("down_proj",)}
"""transformers' two stacks of a layer's experts, and the matrices whose rows each entry holds."""

STORED_BUFFERS = (".e_score_correction_bias", ".layer_scalar")
"""How the names end of a decoder's tensors that are stored but not trained. They always stay in
float32: rounding a router's bias would change which experts it chooses."""

_EXPERT = re.compile(r"\.mlp\.experts\.(\d+)\.")
_WRAPPERS = re.compile(r"^((language_|text_)?model\.)+|(?<=tower\.)vision_model\.")

# Fields that change the mathematics and that the trainer or the engines do not implement, with
# the values (besides null) at which they have no effect.
_FIXED: dict[str, tuple[Any, ...]] = {
    "hidden_act": ("silu",),
    "mlp_bias": (False,),
    "bias": (False,),
    "partial_rotary_factor": (1,),
    "rope_interleaved": (False,),
    "rope_is_neox_style": (True,),
    "use_mrope": (False,),
    "is_causal": (True,),
    "quantization_config": (),
    "compression_config": (),
    "dual_chunk_attention_config": (),
    "attention_chunk_size": (),
    "attn_logit_softcapping": (),
    "final_logit_softcapping": (),
}


@dataclass(frozen=True, kw_only=True)
class Experts:
    """A layer has `count` feed-forward networks, and routes a token to `active` of them."""

    ALIGNMENT: ClassVar[int] = 8
    """Grouped matrix products need widths that are a multiple of this."""

    count: int
    active: int
    normalized: bool
    """Whether the weights of a token's experts are scaled to sum to 1."""

    shared_width: int = 0
    """The width of an MLP beside a layer's experts, which every token passes."""

    dense_layers: int = 0
    dense_width: int = 0
    """So many of the first layers have one MLP of this width, and no experts."""

    fused: bool = False
    """Whether the files hold a layer's experts in two tensors, instead of three for each."""

    may_be_separate: bool = False
    """Whether SGLang also loads three tensors for each, although the released files fuse them."""


@dataclass(frozen=True, kw_only=True)
class Architecture:
    vocab_size: int
    dim: int
    hidden_dim: int
    layers: int
    heads: int
    kv_heads: int
    head_dim: int
    norm_eps: float
    max_positions: int
    rope: Rope
    tied_embeddings: bool
    qkv_bias: bool = False
    output_bias: bool = False
    qk_norm: bool = False
    experts: Experts | None = None
    """With experts, `hidden_dim` is the width of one of them."""

    has_tower: bool = False
    carried: tuple[str, ...] = ()
    """Prefixes of stored tensors that are published and exported, but not trained."""

    decoder: str = "model."
    head: str = HEAD
    """What released files call the prefix `model.` and the output layer's weight."""

    def context(self) -> tuple[int, str]:
        """The most tokens that a sample can have, and what sets that limit."""
        given, scaled = self.rope.parameters, 0
        if self.rope.scaling in ("linear", "yarn"):
            original = given.get("original_max_position_embeddings", self.max_positions)
            scaled = int(original * given["factor"])
        if scaled > self.max_positions:
            return scaled, "its rope scaling"
        return self.max_positions, "its max_position_embeddings"

    def released_name(self, stored: str) -> str:
        """A tensor's name in released files. transformers' classes wrap the decoder and the vision
        tower in different modules, whose names `save_pretrained` may add or leave out."""
        bare = _WRAPPERS.sub("", stored)
        if is_redundant(stored, self.tied_embeddings):
            return stored
        if bare.startswith(("embed_tokens.", "layers.", "norm.")):
            return self.decoder + bare
        for prefix in (self.head, *self.carried):
            if bare.startswith(short := _WRAPPERS.sub("", prefix)):
                return prefix + bare.removeprefix(short)
        return stored

    def released_parts(self, stored: str, shape: list[int]) -> dict[str, list[int]]:
        """The names and shapes that a job gives to a stored tensor, in the order of its bytes.

        That is one tensor, unless transformers has split the experts' other matrices but left
        `down_proj` fused. SGLang would skip some tensors of such a mixture.
        """
        name, experts = self.released_name(stored), self.experts
        module, _, stack = name.rpartition(".")
        if experts and experts.may_be_separate and not experts.fused:
            is_stack = stack == "down_proj" and shape[:1] == [experts.count]
            if is_stack and not name.startswith(self.carried):
                return {f"{module}.{i}.{stack}.weight": shape[1:] for i in range(experts.count)}
        return {name: shape}

    def tensor_shapes(self) -> dict[str, list[int]]:
        """The shape of every parameter and stored buffer, by Hugging Face name."""
        shapes = {EMBEDDING: [self.vocab_size, self.dim], "model.norm.weight": [self.dim]}
        if not self.tied_embeddings:
            shapes[HEAD] = shapes[EMBEDDING]
        for i in range(self.layers):
            shapes |= {f"model.layers.{i}.{n}": s for n, s in self._layer_shapes().items()}
        return shapes

    def _layer_shapes(self) -> dict[str, list[int]]:
        q, kv = self.heads * self.head_dim, self.kv_heads * self.head_dim
        shapes = {f"{at}_layernorm.weight": [self.dim] for at in ("input", "post_attention")}
        if self.qk_norm:
            shapes |= {f"self_attn.{x}_norm.weight": [self.head_dim] for x in "qk"}
        for name, rows, columns, bias in (
            ("self_attn.q_proj", q, self.dim, self.qkv_bias),
            ("self_attn.k_proj", kv, self.dim, self.qkv_bias),
            ("self_attn.v_proj", kv, self.dim, self.qkv_bias),
            ("self_attn.o_proj", self.dim, q, self.output_bias),
        ):
            shapes[f"{name}.weight"] = [rows, columns]
            if bias:
                shapes[f"{name}.bias"] = [rows]
        networks = ["mlp"]
        if self.experts:
            shapes["mlp.gate.weight"] = [self.experts.count, self.dim]
            networks = [f"mlp.experts.{i}" for i in range(self.experts.count)]
        for name in networks:
            shapes[f"{name}.gate_proj.weight"] = [self.hidden_dim, self.dim]
            shapes[f"{name}.up_proj.weight"] = [self.hidden_dim, self.dim]
            shapes[f"{name}.down_proj.weight"] = [self.dim, self.hidden_dim]
        return shapes


def expert_index(tensor: str) -> int | None:
    """The number of the expert that a Hugging Face tensor belongs to, if any."""
    found = _EXPERT.search(tensor)
    return int(found[1]) if found else None


def is_stored_buffer(tensor: str) -> bool:
    return tensor.endswith(STORED_BUFFERS)


def is_redundant(tensor: str, tied_embeddings: bool) -> bool:
    """Whether a stored tensor is one that loaders skip: a rotary buffer or a tied head."""
    return ".rotary_emb." in tensor or (tied_embeddings and tensor.endswith(HEAD))


def dense_decoder(
    hf: HFConfig,
    model_class: str,
    *,
    max_positions: int,
    theta: float | None = None,
    head_dim: int | None = None,
) -> Architecture:
    """Read the fields that all families share. The keyword arguments are the family's defaults.

    Raises ModelConfigError.
    """
    _refuse_other_mathematics(hf, model_class)
    dim, heads = integer(hf, "hidden_size"), integer(hf, "num_attention_heads")
    kv_heads = integer(hf, "num_key_value_heads", heads)
    if heads % kv_heads:
        raise unsupported("num_key_value_heads", kv_heads, f"it must divide the {heads} heads")
    return Architecture(
        vocab_size=integer(hf, "vocab_size"),
        dim=dim,
        hidden_dim=integer(hf, "intermediate_size"),
        layers=integer(hf, "num_hidden_layers"),
        heads=heads,
        kv_heads=kv_heads,
        head_dim=integer(hf, "head_dim", head_dim or dim // heads),
        norm_eps=number(hf, "rms_norm_eps", 1e-6),
        max_positions=integer(hf, "max_position_embeddings", max_positions),
        rope=read_rope(hf, theta),
        tied_embeddings=bool(hf.get("tie_word_embeddings")),
    )


def _refuse_other_mathematics(hf: HFConfig, model_class: str) -> None:
    for field, allowed in (_FIXED | {"architectures": ([model_class],)}).items():
        if hf.get(field) not in (None, *allowed):
            hint = f"only {allowed[0]!r}" if allowed else "use a model without it"
            raise unsupported(field, hf[field], hint)
    if "AutoModelForCausalLM" in str(hf.get("auto_map")):
        raise unsupported("auto_map", hf["auto_map"], "a model's own code is not run")
    layers = integer(hf, "num_hidden_layers")
    # Qwen applies its window from layer `max_window_layers` on, which may be to no layer.
    first = hf.get("max_window_layers")
    if hf.get("use_sliding_window") and not (isinstance(first, int) and first >= layers):
        raise unsupported("use_sliding_window", True, "only full attention")
    if hf.get("layer_types") not in (None, ["full_attention"] * layers):
        raise unsupported("layer_types", hf["layer_types"], f"only {layers} x full_attention")
