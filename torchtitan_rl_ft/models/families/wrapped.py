"""The families that are trained through transformers' own code (models/wrapper.py).

transformers supplies the mathematics and the tensors' shapes. This module lists the names of the
released files, and the settings in which SGLang would compute something else.
"""

from __future__ import annotations

from dataclasses import replace

from torchtitan_rl_ft.models.families import expert_fields
from torchtitan_rl_ft.models.families.family import ORIGINAL, PARTIAL, Family, WrappedArchitecture
from torchtitan_rl_ft.models.hf_config import HFConfig, integer, unsupported

__all__ = ["WRAPPED", "WrappedArchitecture"]


def _check_qwen3_5(text: HFConfig) -> None:
    if text.get(name := "full_attention_interval") is None:
        raise unsupported(name, None, "SGLang needs it: add the period of layer_types, usually 4")
    period, layers = integer(text, name), integer(text, "num_hidden_layers")
    kinds = ["linear" if (i + 1) % period else "full" for i in range(layers)]
    if text.get("layer_types") not in (None, [f"{kind}_attention" for kind in kinds]):
        raise unsupported("layer_types", text["layer_types"], f"it must follow {name} = {period}")
    for size in ("num_value_heads", "key_head_dim", "value_head_dim"):  # for memory estimates
        integer(text, f"linear_{size}")


def _check_ministral3(text: HFConfig) -> None:
    """Queries grow with the position, in steps whose length the libraries read in two places."""
    name = "rope_scaling" if text.get("rope_scaling") else "rope_parameters"
    rope = text[name]
    if rope.get(ORIGINAL) != integer(text, ORIGINAL, 16384):
        hint = f"SGLang also reads an {ORIGINAL} beside {name}: give both the same value"
        raise unsupported(f"{name}.{ORIGINAL}", rope.get(ORIGINAL), hint)
    for factor in ("attention_factor", "attn_factor", "extrapolation_factor"):
        if rope.get(factor) is not None:
            raise unsupported(f"{name}.{factor}", rope[factor], "only one library applies it")


def _nest_idefics3(hf: HFConfig) -> HFConfig:
    text = hf.get("text_config")
    if isinstance(text, dict) and text.get("model_type", "llama") != "llama":
        raise unsupported("text_config.model_type", text["model_type"], "only llama")
    return hf


def _nest_qwen2_5_vl(hf: HFConfig) -> HFConfig:
    """Released files are flat, and name a window that is off. transformers 4 nests the tie."""
    text = hf.get("text_config") or {k: v for k, v in hf.items() if k != "vision_config"}
    if not isinstance(text, dict):
        return hf
    tied = hf.get("tie_word_embeddings") or text.get("tie_word_embeddings")
    return {**hf, "text_config": text | {"sliding_window": None}, "tie_word_embeddings": tied}


def _check_qwen3_vl(text: HFConfig) -> None:
    name = "rope_scaling" if text.get("rope_scaling") else "rope_parameters"
    rope = text.get(name) or {}
    if not rope.get("mrope_section"):
        raise unsupported(f"{name}.mrope_section", None, "SGLang needs it: usually [24, 20, 20]")
    if (interleaved := rope.get("mrope_interleaved")) is not True:
        raise unsupported(f"{name}.mrope_interleaved", interleaved, "only true")


def _check_glm4_moe_lite(text: HFConfig) -> None:
    """SGLang finds the dense layers by `first_k_dense_replace`, and transformers by a list."""
    layers, dense = integer(text, "num_hidden_layers"), text.get("first_k_dense_replace", 1)
    listed = text.get("mlp_layer_types") or ["dense"] + ["sparse"] * (layers - 1)
    if listed != ["dense"] * dense + ["sparse"] * (layers - dense):
        hint = f"it must follow first_k_dense_replace = {dense}"
        raise unsupported("mlp_layer_types", text.get("mlp_layer_types"), hint)


def _check_gemma4(text: HFConfig) -> None:
    for name in ("hidden_size_per_layer_input", "num_kv_shared_layers"):
        if text.get(name):
            hint = "E2B and E4B cannot be trained: use Gemma 4 31B or 26B-A4B"
            raise unsupported(name, text[name], hint)


def _check_qwen2_5_vl(text: HFConfig) -> None:
    name = "rope_scaling" if text.get("rope_scaling") else "rope_parameters"
    if not (text.get(name) or {}).get("mrope_section"):
        raise unsupported(f"{name}.mrope_section", None, "SGLang needs it: usually [16, 24, 24]")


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
_MISTRAL = Family(
    "MistralForCausalLM",
    {"num_key_value_heads": 8, "max_position_embeddings": 131072, "sliding_window": 4096},
    fixed={PARTIAL: 1},
)
_QWEN3_5 = Family(
    "Qwen3_5ForCausalLM",
    {"num_key_value_heads": 4, "head_dim": 256, PARTIAL: 0.25},
    _check_qwen3_5,
    fixed={"attn_output_gate": True, "output_gate_type": "swish"},
    carried=("mtp.",),
)
_QWEN3_5_MOE = replace(
    _QWEN3_5,
    model_class="Qwen3_5MoeForCausalLM",
    defaults={"num_key_value_heads": 2, "head_dim": 256, PARTIAL: 0.25},
    experts=expert_fields.qwen3_5,
)
_SIGMOID_ROUTER = {"scoring_func": "sigmoid", "topk_method": "noaux_tc", "moe_layer_freq": 1}
"""transformers ignores these fields, and always routes this way."""

WRAPPED = {
    "deepseek_v3": Family(
        "DeepseekV3ForCausalLM",
        {
            "first_k_dense_replace": 3,
            "kv_lora_rank": 512,
            "max_position_embeddings": 4096,
            "norm_topk_prob": True,
        },
        rope_types=("default", "yarn"),
        fixed=_SIGMOID_ROUTER | {PARTIAL: 1, "rope_interleave": True},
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
    "gemma4": Family(
        "Gemma4ForConditionalGeneration",
        {
            "vocab_size": 262144,
            "num_key_value_heads": 4,
            "head_dim": 256,
            "max_position_embeddings": 131072,
            "sliding_window": 512,
            "tie_word_embeddings": True,
            "hidden_size_per_layer_input": 256,
        },
        _check_gemma4,
        rope_types=("default", "proportional"),
        fixed={
            "hidden_activation": "gelu_pytorch_tanh",
            "tie_word_embeddings": True,
            "use_bidirectional_attention": "vision",
        },
        serves_window=True,
        serves_soft_cap=True,
        experts=expert_fields.gemma4,
        text_type="gemma4_text",
        decoder="model.language_model.",
        carried=("model.vision_tower.", "model.embed_vision."),
        needs=("*processor_config.json",),
    ),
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
        fixed=_SIGMOID_ROUTER,
        serves_bias=True,
        experts=expert_fields.deepseek,
    ),
    "glm4_moe_lite": Family(
        "Glm4MoeLiteForCausalLM",
        {"kv_lora_rank": 512, "max_position_embeddings": 202752, "norm_topk_prob": True},
        _check_glm4_moe_lite,
        fixed=_SIGMOID_ROUTER | {PARTIAL: 1, "rope_interleave": True},
        experts=expert_fields.deepseek,
    ),
    "idefics3": Family(
        "Idefics3ForConditionalGeneration",
        {"num_attention_heads": 32, "max_position_embeddings": 2048},
        rope_types=("default", "llama3"),
        fixed={PARTIAL: 1},
        text_type="llama",
        nest=_nest_idefics3,
        decoder="model.text_model.",
        carried=("model.vision_model.", "model.connector."),
        needs=("*processor_config.json",),
    ),
    "ministral": replace(_MISTRAL, model_class="MinistralForCausalLM", served_as="mistral"),
    "ministral3": Family(
        "Ministral3ForCausalLM",
        {"num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 262144},
        _check_ministral3,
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
        _check_qwen2_5_vl,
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
        decoder="model.language_model.",
        carried=("model.visual.", "mtp."),
        needs=("*processor_config.json",),
    ),
    "qwen3_5_moe_text": _QWEN3_5_MOE,
    "qwen3_5_text": _QWEN3_5,
    "qwen3_vl": Family(
        "Qwen3VLForConditionalGeneration",
        {"head_dim": 128, "max_position_embeddings": 128000},
        _check_qwen3_vl,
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
