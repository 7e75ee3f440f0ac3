"""Dense Qwen3: queries and keys are normalized per head."""

from __future__ import annotations

from dataclasses import replace

from torchtitan_rl_ft.models.architecture import Architecture, dense_decoder
from torchtitan_rl_ft.models.hf_config import HFConfig


def architecture(hf: HFConfig) -> Architecture:
    decoder = dense_decoder(hf, "Qwen3ForCausalLM", max_positions=32768, head_dim=128)
    bias = bool(hf.get("attention_bias"))
    return replace(decoder, qk_norm=True, qkv_bias=bias, output_bias=bias)
