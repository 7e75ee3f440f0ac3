"""How SGLang lays a Hugging Face checkpoint out as parameters.

SGLang fuses projections (`qkv_proj`, `gate_up_proj`) by rows and pads vocabularies with zero rows
to a multiple of 64 (sglang/srt/models/{llama,qwen2,qwen3}.py, layers/vocab_parallel_embedding.py).
It stacks a layer's experts in two parameters (layers/moe/fused_moe_triton/layer.py). On a CPU it
pads the inner width of each MLP and expert with zeros (configs/update_config.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from torchtitan_rl_ft.models import families
from torchtitan_rl_ft.models.architecture import expert_index, is_redundant
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config

FAMILIES = frozenset({*families.FAMILIES, "glm4", "ministral3", "mistral", "phi3"})
VOCABULARY_PADDING = 64
CPU_WIDTH_PADDING = 32
VOCABULARY = ("model.embed_tokens.weight", "lm_head.weight")

_FUSED = {
    "q_proj": ("qkv_proj", 0),
    "k_proj": ("qkv_proj", 1),
    "v_proj": ("qkv_proj", 2),
    "gate_proj": ("gate_up_proj", 0),
    "up_proj": ("gate_up_proj", 1),
}
_STACKED = {
    "gate_proj": ("w13_weight", 0),
    "up_proj": ("w13_weight", 1),
    "down_proj": ("w2_weight", 0),
}


@dataclass(frozen=True)
class Parameter:
    """One parameter of an engine: HF tensors concatenated by rows, then zero rows."""

    name: str
    parts: tuple[str, ...]
    zero_rows: int = 0

    def shape(self, part_shapes: Sequence[Sequence[int]]) -> tuple[int, ...]:
        """Return the parameter's shape in the engine, given the shape of each part there."""
        if not part_shapes[0]:
            return ()
        rows = sum(shape[0] for shape in part_shapes) + self.zero_rows
        row_shape = part_shapes[0][1:]
        experts = {expert_index(name) for name in self.parts} - {None}
        if experts:
            return len(experts), rows // len(experts), *row_shape
        return rows, *row_shape


def known_family(config: Mapping[str, Any]) -> bool:
    """Whether the layout of a model with this config.json is known here."""
    generates = all(a.endswith("ForCausalLM") for a in config.get("architectures") or [])
    return (
        config.get("model_type") in FAMILIES
        and generates  # a reward model has a head of its own
        and "quantization_config" not in config
    )


def layout_arguments(model: Path) -> list[str]:
    """What an engine on GPUs needs to keep this layout, for an exact proof. On Blackwell, SGLang
    would choose a kernel that rearranges the experts. It undoes that for each load, so engines
    with a witness proof keep that kernel."""
    try:
        config = read_hf_config(model)
    except ModelConfigError:  # SGLang reports it
        return []
    stacks = config.get("model_type") == "qwen3_moe" and known_family(config)
    return ["--moe-runner-backend=triton"] if stacks else []


def engine_parameters(
    shapes: Mapping[str, Iterable[int]], config: Mapping[str, Any]
) -> dict[str, Parameter]:
    """Parameters of an unsharded engine, by name, from the HF tensors' shapes."""
    parts: dict[str, dict[int, str]] = {}
    for name in shapes:
        if is_redundant(name, bool(config.get("tie_word_embeddings"))):
            continue
        fused, place = _engine_name(name)
        parts.setdefault(fused, {})[place] = name
    found = {}
    for name, places in parts.items():
        zero_rows = 0
        if name in VOCABULARY:
            zero_rows = -next(iter(shapes[name])) % VOCABULARY_PADDING
        found[name] = Parameter(name, tuple(places[p] for p in sorted(places)), zero_rows)
    return found


def padded_for_cpu(name: str, shape: Sequence[int], raw: Any) -> Any:
    """The bytes that an engine on a CPU holds for the HF tensor with the bytes `raw`."""
    runs, width = _inner_width(name, shape)
    missing = -width % CPU_WIDTH_PADDING
    if not missing:
        return raw
    units = np.frombuffer(raw, np.uint8).reshape(runs, width, -1)
    return np.pad(units, ((0, 0), (0, missing), (0, 0))).tobytes()


def shape_on_cpu(name: str, shape: Sequence[int]) -> Sequence[int]:
    """Return the shape of the bytes that `padded_for_cpu` returns."""
    runs, width = _inner_width(name, shape)
    missing = -width % CPU_WIDTH_PADDING
    if not missing:
        return shape
    if name.endswith("down_proj.weight"):
        return runs, width + missing
    return runs * (width + missing), *shape[1:]


def _inner_width(name: str, shape: Sequence[int]) -> tuple[int, int]:
    """Return how often an HF tensor spans an MLP's inner width, and that width. A tensor that is
    not part of an MLP gives (0, 0)."""
    match name.split(".")[-2:]:
        case ["gate_proj" | "up_proj", _]:
            return 1, shape[0]
        case ["gate_up_proj", _]:
            return 2, shape[0] // 2
        case ["down_proj", "weight"]:
            rows, columns = shape
            return rows, columns
    return 0, 0


def _engine_name(name: str) -> tuple[str, int]:
    """(parameter, place in it) of an HF tensor."""
    words = name.split(".")
    expert = expert_index(name)
    if expert is not None and words[-2] in _STACKED:
        stacked, place = _STACKED[words[-2]]
        return ".".join([*words[:-3], stacked]), 2 * expert + place
    if len(words) >= 2 and words[-2] in _FUSED:
        words[-2], place = _FUSED[words[-2]]
        return ".".join(words), place
    return name, 0
