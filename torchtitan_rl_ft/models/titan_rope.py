"""Rotary embeddings with the scalings of transformers, for TorchTitan models."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, override

import torch
from torchtitan.models.common import ComplexRoPE, CosSinRoPE

from torchtitan_rl_ft.models.architecture import Architecture


class ScaledRoPE(CosSinRoPE):
    """Adds what `CosSinRoPE` lacks: Llama 3 scaling, linear scaling and YaRN's amplitude."""

    @dataclass(kw_only=True, slots=True)
    class Config(CosSinRoPE.Config):
        linear_factor: float = 1.0
        amplitude: float = 1.0

    @override
    def _precompute_cache(self) -> torch.Tensor:
        config = self.config
        assert isinstance(config, ScaledRoPE.Config)
        if config.scaling == "none":
            frequencies = 1.0 / config.theta ** (
                torch.arange(0, config.dim, 2).float() / config.dim
            )
            positions = torch.arange(config.max_seq_len).float()
            angles = torch.outer(positions, frequencies / config.linear_factor)
            cos, sin = angles.cos(), angles.sin()
        else:
            rotations = ComplexRoPE._precompute_cache(self)  # type: ignore[arg-type]
            cos, sin = rotations.real, rotations.imag
        return torch.cat([cos, cos, sin, sin], dim=-1) * config.amplitude


def rope_config(arch: Architecture) -> CosSinRoPE.Config:
    rope, given = arch.rope, arch.rope.parameters
    length, _ = arch.context()
    shared: dict[str, Any] = {"dim": arch.head_dim, "theta": rope.theta, "max_seq_len": length}
    if rope.scaling == "default":
        return CosSinRoPE.Config(**shared)
    factor = given["factor"]
    if rope.scaling == "linear":
        return ScaledRoPE.Config(**shared, linear_factor=factor)
    original = int(given["original_max_position_embeddings"])
    if rope.scaling == "llama3":
        return ScaledRoPE.Config(
            **shared,
            scaling="llama",
            scaling_factor=factor,
            low_freq_factor=given["low_freq_factor"],
            high_freq_factor=given["high_freq_factor"],
            original_max_position_embeddings=original,
        )
    return ScaledRoPE.Config(
        **shared,
        scaling="yarn",
        rope_factor=factor,
        beta_fast=given["beta_fast"],
        beta_slow=given["beta_slow"],
        original_seq_len=original,
        amplitude=(0.1 * math.log(factor) + 1.0) * given["attn_factor"],
    )
