"""The supported model families, by the `model_type` of config.json."""

from __future__ import annotations

from pathlib import Path

from torchtitan_rl_ft.models.architecture import Architecture
from torchtitan_rl_ft.models.families import llama, qwen2, qwen3, qwen3_moe
from torchtitan_rl_ft.models.families.wrapped import WRAPPED
from torchtitan_rl_ft.models.hf_config import HFConfig, read_hf_config, unsupported

FAMILIES = {
    "llama": llama.architecture,
    "qwen2": qwen2.architecture,
    "qwen3": qwen3.architecture,
    "qwen3_moe": qwen3_moe.architecture,
}
"""The families that TorchTitan's own decoder computes."""

SUPPORTED = FAMILIES | WRAPPED


def architecture_of(hf: HFConfig) -> Architecture:
    """Raises ModelConfigError, naming the field that is missing or not supported."""
    family = SUPPORTED.get(str(hf.get("model_type")))
    if family is None:
        raise unsupported("model_type", hf.get("model_type"), f"only {', '.join(SUPPORTED)}")
    return family(hf)


def read_architecture(folder: str | Path) -> Architecture:
    """Raises ModelConfigError."""
    return architecture_of(read_hf_config(folder))
