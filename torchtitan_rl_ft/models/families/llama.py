"""Llama 2, Llama 3.x and SmolLM2."""

from __future__ import annotations

from dataclasses import replace

from torchtitan_rl_ft.models.architecture import Architecture, dense_decoder
from torchtitan_rl_ft.models.hf_config import HFConfig, unsupported


def architecture(hf: HFConfig) -> Architecture:
    # Llama 2 predates the field rope_theta.
    decoder = dense_decoder(hf, "LlamaForCausalLM", max_positions=2048, theta=10000.0)
    if hf.get("sliding_window") is not None:
        raise unsupported("sliding_window", hf["sliding_window"], "only full attention")
    bias = bool(hf.get("attention_bias"))
    return replace(decoder, qkv_bias=bias, output_bias=bias)
