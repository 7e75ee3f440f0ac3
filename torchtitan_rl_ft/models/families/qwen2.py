"""Qwen2 and Qwen2.5: queries, keys and values always have a bias."""

from __future__ import annotations

from dataclasses import replace

from torchtitan_rl_ft.models.architecture import Architecture, dense_decoder
from torchtitan_rl_ft.models.hf_config import HFConfig


def architecture(hf: HFConfig) -> Architecture:
    return replace(dense_decoder(hf, "Qwen2ForCausalLM", max_positions=32768), qkv_bias=True)
