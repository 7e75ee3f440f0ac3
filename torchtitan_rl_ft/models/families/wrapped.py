"""The families that are trained through transformers' own code (models/wrapper.py).

transformers supplies the mathematics and the tensors' shapes. This module lists the names of the
released files, and the settings in which SGLang would compute something else.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.models.families import checks, expert_fields
from torchtitan_rl_ft.models.families.family import ORIGINAL, PARTIAL, Family, WrappedArchitecture
from torchtitan_rl_ft.models.hf_config import HFConfig, unsupported

__all__ = ["WRAPPED", "WrappedArchitecture"]


def _with_text(**fixed: Any) -> Callable[[HFConfig], HFConfig]:
    """For fields that SGLang reads from `text_config`, whatever the outer config implies."""

    def nest(hf: HFConfig) -> HFConfig:
        text = hf.get("text_config")
        if not isinstance(text, dict):
            return hf
        for name, value in fixed.items():
            if text.get(name, value) != value:
                raise unsupported(f"text_config.{name}", text[name], f"only {str(value).lower()}")
        return hf

    return nest


def _nest_qwen2_5_vl(hf: HFConfig) -> HFConfig:
    """Released files are flat, and name a window that is off. transformers 4 nests the tie."""
    text = hf.get("text_config") or {k: v for k, v in hf.items() if k != "vision_config"}
    if not isinstance(text, dict):
        return hf
    tied = hf.get("tie_word_embeddings") or text.get("tie_word_embeddings")
    return {**hf, "text_config": text | {"sliding_window": None}, "tie_word_embeddings": tied}


_GEMMA3 = Family(
    "Gemma3ForCausalLM",
    {
        "vocab_size": 262208,
        "num_attention_heads": 8,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "max_position_embeddings": 131072,
        "sliding_window": 4096,
        "tie_word_embeddings": True,
    },
    rope_types=("default", "linear"),
    fixed={
        "hidden_activation": "gelu_pytorch_tanh",
        "tie_word_embeddings": True,
        "use_bidirectional_attention": False,
    },
    serves_window=True,
)
_GEMMA4 = Family(
    "Gemma4ForCausalLM",
    {
        "vocab_size": 262144,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "max_position_embeddings": 131072,
        "sliding_window": 512,
        "tie_word_embeddings": True,
        "hidden_size_per_layer_input": 256,
    },
    checks.gemma4,
    rope_types=("default", "proportional"),
    fixed={
        "hidden_activation": "gelu_pytorch_tanh",
        "tie_word_embeddings": True,
        "use_bidirectional_attention": "vision",
        **dict.fromkeys(("rope_scaling", "v_head_dim", "swa_num_attention_heads")),
    },
    serves_window=True,
    serves_soft_cap=True,
    experts=expert_fields.gemma4,
)
_MISTRAL = Family(
    "MistralForCausalLM",
    {"num_key_value_heads": 8, "max_position_embeddings": 131072, "sliding_window": 4096},
    fixed={PARTIAL: 1},
)
_QWEN3_5 = Family(
    "Qwen3_5ForCausalLM",
    {"num_key_value_heads": 4, "head_dim": 256, PARTIAL: 0.25},
    checks.qwen3_5,
    fixed={"attn_output_gate": True, "output_gate_type": "swish"},
    carried=("mtp.",),
)
_QWEN3_5_MOE = replace(
    _QWEN3_5,
    model_class="Qwen3_5MoeForCausalLM",
    defaults={"num_key_value_heads": 2, "head_dim": 256, PARTIAL: 0.25},
    experts=expert_fields.qwen3_5,
)
_BIASED_ROUTER = {
    # transformers ignores these three, and always routes this way.
    "scoring_func": "sigmoid",
    "topk_method": "noaux_tc",
    "moe_layer_freq": 1,
    "tie_word_embeddings": False,
}
_ONLY_IN_SGLANG = ("swiglu_limit", "num_hash_layers", "llama_4_scaling", "index_topk")

WRAPPED = {
    "deepseek_v3": Family(
        "DeepseekV3ForCausalLM",
        {
            "first_k_dense_replace": 3,
            "kv_lora_rank": 512,
            "max_position_embeddings": 4096,
            "n_group": 8,
            "norm_topk_prob": True,
            "num_key_value_heads": 128,
            "topk_group": 4,
        },
        checks.deepseek_v3,
        rope_types=("default", "yarn"),
        fixed=_BIASED_ROUTER | {PARTIAL: 1} | dict.fromkeys(_ONLY_IN_SGLANG),
        required=("scoring_func", "topk_method", "moe_layer_freq"),
        experts=expert_fields.deepseek,
        code_file="modeling_deepseek",
    ),
    "gemma3": replace(
        _GEMMA3,
        model_class="Gemma3ForConditionalGeneration",
        text_type="gemma3_text",
        decoder="language_model.model.",
        head="language_model.lm_head.weight",
        carried=("vision_tower.vision_model.", "multi_modal_projector."),
    ),
    "gemma3_text": _GEMMA3,
    "gemma4": replace(
        _GEMMA4,
        model_class="Gemma4ForConditionalGeneration",
        text_type="gemma4_text",
        nest=_with_text(tie_word_embeddings=True),
        decoder="model.language_model.",
        carried=("model.vision_tower.", "model.embed_vision."),
        needs=("*processor_config.json",),
    ),
    "gemma4_text": _GEMMA4,
    "glm4": Family(
        "Glm4ForCausalLM",
        {
            "num_key_value_heads": 2,
            "head_dim": 128,
            "max_position_embeddings": 131072,
            PARTIAL: 0.5,
        },
        serves_bias=True,
    ),
    "glm4_moe": Family(
        "Glm4MoeForCausalLM",
        {
            "num_key_value_heads": 8,
            "max_position_embeddings": 131072,
            "norm_topk_prob": True,
            PARTIAL: 0.5,
        },
        fixed=_BIASED_ROUTER | {"n_shared_experts": 1},
        serves_bias=True,
        experts=expert_fields.deepseek,
    ),
    "glm4_moe_lite": Family(
        "Glm4MoeLiteForCausalLM",
        {
            "kv_lora_rank": 512,
            "max_position_embeddings": 202752,
            "norm_topk_prob": True,
            "num_key_value_heads": 20,
        },
        checks.glm4_moe_lite,
        fixed=_BIASED_ROUTER | {PARTIAL: 1},
        required=("first_k_dense_replace",),
        experts=expert_fields.deepseek,
    ),
    "idefics3": Family(
        "Idefics3ForConditionalGeneration",
        {"num_attention_heads": 32, "max_position_embeddings": 2048},
        rope_types=("default", "llama3"),
        fixed={PARTIAL: 1},
        text_type="llama",
        nest=_with_text(model_type="llama"),
        decoder="model.text_model.",
        carried=("model.vision_model.", "model.connector."),
        needs=("*processor_config.json",),
    ),
    "ministral": replace(_MISTRAL, model_class="MinistralForCausalLM", served_as="mistral"),
    "ministral3": Family(
        "Ministral3ForCausalLM",
        {"num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 262144},
        checks.ministral3,
        rope_types=("yarn",),
        fixed={PARTIAL: 1},
    ),
    "mistral": _MISTRAL,
    "olmo2": Family("Olmo2ForCausalLM", {"max_position_embeddings": 2048}, fixed={PARTIAL: 1}),
    "phi3": Family(
        "Phi3ForCausalLM",
        {"max_position_embeddings": 4096, ORIGINAL: 4096},
        rope_types=("default", "longrope"),
    ),
    "qwen2_5_vl": Family(
        "Qwen2_5_VLForConditionalGeneration",
        {"num_key_value_heads": 8},
        checks.qwen2_5_vl,
        rope_types=("default", "mrope"),
        fixed={PARTIAL: 1, "use_sliding_window": False},
        text_type="qwen2_5_vl_text",
        nest=_nest_qwen2_5_vl,
        carried=("visual.",),
        needs=("*processor_config.json",),
    ),
    "qwen3_5": replace(
        _QWEN3_5,
        model_class="Qwen3_5ForConditionalGeneration",
        text_type="qwen3_5_text",
        decoder="model.language_model.",
        carried=("model.visual.", "mtp."),
        needs=("*processor_config.json",),
    ),
    "qwen3_5_moe": replace(
        _QWEN3_5_MOE,
        model_class="Qwen3_5MoeForConditionalGeneration",
        text_type="qwen3_5_moe_text",
        nest=_with_text(model_type="qwen3_5_moe_text"),
        decoder="model.language_model.",
        carried=("model.visual.", "mtp."),
        needs=("*processor_config.json",),
    ),
    "qwen3_5_moe_text": _QWEN3_5_MOE,
    "qwen3_5_text": _QWEN3_5,
    "qwen3_vl": Family(
        "Qwen3VLForConditionalGeneration",
        {"head_dim": 128, "max_position_embeddings": 128000},
        checks.qwen3_vl,
        fixed={PARTIAL: 1},
        text_type="qwen3_vl_text",
        decoder="model.language_model.",
        carried=("model.visual.",),
        needs=("*processor_config.json",),
    ),
    "seed_oss": Family(
        "SeedOssForCausalLM",
        {"num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 524288},
        fixed={PARTIAL: 1},
        serves_bias=True,
    ),
    "smollm3": Family(
        "SmolLM3ForCausalLM",
        {"num_key_value_heads": 4, "tie_word_embeddings": True},
        fixed={PARTIAL: 1, "use_sliding_window": False},
    ),
}
