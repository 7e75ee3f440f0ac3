"""Refuses text configs that SGLang and transformers would read differently.

These are the rules that an entry of `wrapped.py` cannot state as a fixed value. Every function
raises ModelConfigError.
"""

from __future__ import annotations

from typing import Any

from torchtitan_rl_ft.models.families.family import ORIGINAL, PARTIAL, rope_field
from torchtitan_rl_ft.models.hf_config import HFConfig, integer, unsupported

_YARN_FACTORS = ("attention_factor", "attn_factor", "extrapolation_factor")


def qwen3_5(text: HFConfig) -> None:
    if text.get(name := "full_attention_interval") is None:
        raise unsupported(name, None, "SGLang needs it: add the period of layer_types, usually 4")
    period, layers = integer(text, name), integer(text, "num_hidden_layers")
    kinds = ["linear" if (i + 1) % period else "full" for i in range(layers)]
    if text.get("layer_types") not in (None, [f"{kind}_attention" for kind in kinds]):
        raise unsupported("layer_types", text["layer_types"], f"it must follow {name} = {period}")
    for size in ("num_value_heads", "key_head_dim", "value_head_dim"):  # for memory estimates
        integer(text, f"linear_{size}")


def ministral3(text: HFConfig) -> None:
    """Queries grow with the position, in steps whose length the libraries read in two places."""
    name = rope_field(text)
    rope = text[name]
    if rope.get(ORIGINAL) != integer(text, ORIGINAL, 16384):
        hint = f"SGLang also reads an {ORIGINAL} beside {name}: give both the same value"
        raise unsupported(f"{name}.{ORIGINAL}", rope.get(ORIGINAL), hint)
    for factor in _YARN_FACTORS:
        if rope.get(factor) is not None:
            raise unsupported(f"{name}.{factor}", rope[factor], "only one library applies it")


def qwen3_vl(text: HFConfig) -> None:
    name = rope_field(text)
    rope = text.get(name) or {}
    if not rope.get("mrope_section"):
        raise unsupported(f"{name}.mrope_section", None, "SGLang needs it: usually [24, 20, 20]")
    interleaved = rope.get("mrope_interleaved")
    if interleaved is not True:
        raise unsupported(f"{name}.mrope_interleaved", interleaved, "only true")


def glm4_moe_lite(text: HFConfig) -> None:
    """SGLang finds the dense layers by `first_k_dense_replace`, and transformers by a list."""
    _latent_attention(text)
    layers, dense = integer(text, "num_hidden_layers"), text["first_k_dense_replace"]
    listed = text.get("mlp_layer_types") or ["dense"] + ["sparse"] * (layers - 1)
    if listed != ["dense"] * dense + ["sparse"] * (layers - dense):
        hint = f"it must follow first_k_dense_replace = {dense}"
        raise unsupported("mlp_layer_types", text.get("mlp_layer_types"), hint)


def qwen2_5_vl(text: HFConfig) -> None:
    name = rope_field(text)
    if not (text.get(name) or {}).get("mrope_section"):
        raise unsupported(f"{name}.mrope_section", None, "SGLang needs it: usually [16, 24, 24]")


def deepseek_v3(text: HFConfig) -> None:
    _latent_attention(text)
    rope = text.get(name := rope_field(text)) or {}
    if rope.get("rope_type", rope.get("type")) != "yarn":
        return
    if rope.get("factor") is None:
        raise unsupported(f"{name}.factor", None, "YaRN needs it")
    for option in (*_YARN_FACTORS, "truncate", "apply_yarn_scaling", "apply_scale"):
        if rope.get(option) is not None and not (option == "truncate" and rope[option]):
            raise unsupported(f"{name}.{option}", rope[option], "only one library applies it")
    scale, all_dims = rope.get("mscale", 1), rope.get("mscale_all_dim", 0)
    if not (scale and all_dims) and (scale, all_dims) != (1, 0):
        hint = "transformers reads it only if mscale and mscale_all_dim are both above 0"
        raise unsupported(f"{name}.mscale", rope.get("mscale"), hint)


def _latent_attention(text: HFConfig) -> None:
    """SGLang ignores these fields, and transformers needs them to follow from others."""
    heads, rotary = integer(text, "num_attention_heads"), integer(text, "qk_rope_head_dim")
    for name, value in (("num_key_value_heads", heads), ("head_dim", rotary)):
        if text.get(name) not in (None, value):
            raise unsupported(name, text[name], f"only {value} with latent attention")


def gemma4(text: HFConfig) -> None:
    for name in ("hidden_size_per_layer_input", "num_kv_shared_layers"):
        if text.get(name):
            hint = "E2B and E4B cannot be trained: use Gemma 4 31B or 26B-A4B"
            raise unsupported(name, text[name], hint)
    if text.get("pad_token_id", 0) is None:
        raise unsupported("pad_token_id", None, "SGLang needs it: usually 0")
    ropes = text.get("rope_parameters")
    if ropes:
        for layer_type in ("full_attention", "sliding_attention"):
            _gemma4_rope(layer_type, ropes.get(layer_type))
    # transformers saves global_head_dim and num_global_key_value_heads in this form.
    overrides = text.get("per_layer_config")
    if overrides:
        kinds = text.get("layer_types")
        if not isinstance(kinds, list):
            raise unsupported("layer_types", kinds, "per_layer_config needs a list")
        full = {i for i, kind in enumerate(kinds) if kind == "full_attention"}
        sizes = list(overrides.values()) if isinstance(overrides, dict) else [None]
        if (
            not all(isinstance(each, dict) and each == sizes[0] for each in sizes)
            or not set(sizes[0] or ()) <= {"head_dim", "num_key_value_heads"}
            or {str(layer).lstrip("0") for layer in overrides} != {str(i or "") for i in full}
        ):
            hint = "only one head_dim and num_key_value_heads for all layers of full attention"
            raise unsupported("per_layer_config", overrides, hint)


def _gemma4_rope(layer_type: str, rope: Any) -> None:
    name = f"rope_parameters.{layer_type}"
    if not isinstance(rope, dict) or rope.get("rope_theta") is None:
        raise unsupported(name, rope, "only an object with rope_theta")
    proportional = rope.get("rope_type") == "proportional" and layer_type == "full_attention"
    neutral = {"factor": 1} if proportional else {"rope_type": "default", PARTIAL: 1}
    for option, value in neutral.items():
        if rope.get(option, value) != value:
            raise unsupported(f"{name}.{option}", rope[option], f"only {value!r}")
