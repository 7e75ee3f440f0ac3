"""Qwen3-MoE: Qwen3 with routed experts in place of each feed-forward layer."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.models.architecture import Architecture, Experts, dense_decoder
from torchtitan_rl_ft.models.families import expert_fields
from torchtitan_rl_ft.models.hf_config import HFConfig, integer, unsupported

# transformers honours other values of these fields, and SGLang ignores them.
_FIXED: dict[str, tuple[Any, str]] = {
    "decoder_sparse_step": (1, "only 1: SGLang needs experts in every layer"),
    "mlp_only_layers": ([], "only []: SGLang needs experts in every layer"),
    "tie_word_embeddings": (False, "SGLang needs a separate lm_head in this family"),
    "use_sliding_window": (False, "only full attention"),
}


def architecture(hf: HFConfig) -> Architecture:
    for field, (allowed, reason) in _FIXED.items():
        if hf.get(field) not in (None, allowed):
            raise unsupported(field, hf[field], reason)
    experts = _experts(hf)
    fields = {**hf, "intermediate_size": hf["moe_intermediate_size"]}
    decoder = dense_decoder(fields, "Qwen3MoeForCausalLM", max_positions=32768)
    bias = bool(hf.get("attention_bias"))
    return replace(decoder, qk_norm=True, qkv_bias=bias, output_bias=bias, experts=experts)


def _experts(hf: HFConfig) -> Experts:
    # Released models have num_experts. transformers 5 saves it as num_local_experts.
    field = "num_local_experts" if "num_local_experts" in hf else "num_experts"
    if hf.get("num_experts", count := integer(hf, field)) != count:
        raise unsupported("num_experts", hf["num_experts"], f"num_local_experts is {count}")
    active = {"num_experts_per_tok": integer(hf, "num_experts_per_tok", 8)}
    experts = expert_fields.routed({**hf, **active}, field, "num_experts_per_tok")
    normalized = hf.get("norm_topk_prob", False)
    if not isinstance(normalized, bool):
        raise unsupported("norm_topk_prob", normalized, "only true or false")
    return replace(experts, normalized=normalized)
