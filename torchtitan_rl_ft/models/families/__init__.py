"""The supported model families, by the `model_type` of config.json."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from torchtitan_rl_ft.models.architecture import Architecture, expert_index
from torchtitan_rl_ft.models.families import llama, qwen2, qwen3, qwen3_moe
from torchtitan_rl_ft.models.families.wrapped import WRAPPED
from torchtitan_rl_ft.models.headers import tensor_names
from torchtitan_rl_ft.models.hf_config import HFConfig, read_hf_config, unsupported

FAMILIES = {
    "llama": llama.architecture,
    "qwen2": qwen2.architecture,
    "qwen3": qwen3.architecture,
    "qwen3_moe": qwen3_moe.architecture,
}
"""The families that TorchTitan's own decoder computes."""

SUPPORTED = FAMILIES | WRAPPED


_NEAREST = {
    "gpt_oss": "attention sinks and the harmony format are not implemented: use another model "
    "with experts, such as Qwen3.5-35B-A3B or GLM-4.7-Flash",
    "qwen3_vl_moe": "use a dense Qwen3-VL, or Qwen3.5-35B-A3B, which also takes images",
}
"""Remedies for models that users may expect to work."""


def family_of(hf: HFConfig) -> Callable[[HFConfig], Architecture]:
    """Raises ModelConfigError."""
    kind = str(hf.get("model_type"))
    if kind not in SUPPORTED:
        remedy = _NEAREST.get(kind, f"only {', '.join(SUPPORTED)}")
        raise unsupported("model_type", hf.get("model_type"), remedy)
    return SUPPORTED[kind]


def architecture_of(hf: HFConfig) -> Architecture:
    """Raises ModelConfigError, naming the field that is missing or not supported."""
    return family_of(hf)(hf)


def read_architecture(folder: str | Path) -> Architecture:
    """Raises ModelConfigError."""
    return as_stored_in(Path(folder), architecture_of(read_hf_config(folder)))


def as_stored_in(folder: Path, architecture: Architecture) -> Architecture:
    """`architecture` with the folder's layout of experts, which config.json does not record. A
    folder without weights counts as released. Raises ModelConfigError."""
    experts = architecture.experts
    if not experts or not experts.may_be_separate:
        return architecture
    separate = any(
        not architecture.released_name(name).startswith(architecture.carried)
        for name in tensor_names(folder)
        if expert_index(name) is not None
    )
    return replace(architecture, experts=replace(experts, fused=not separate))
