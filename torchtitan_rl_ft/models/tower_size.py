"""The size of a vision tower with its projector, from config.json alone."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from pathlib import Path

from torchtitan_rl_ft.models.hf_config import HFConfig, integer, read_hf_config


@dataclass(frozen=True)
class TowerSize:
    parameters: int
    dim: int
    hidden_dim: int
    patch: int
    merge: int
    """A patch's side in pixels, and a token's side in patches."""

    tile: int = 0
    """The side of the largest image, if the tower has such a limit."""

    def tokens(self, pixels: int) -> int:
        return max(1, min(pixels, self.tile**2 or pixels) // (self.patch * self.merge) ** 2)

    def activation_bytes(self, tokens: int, item_bytes: int) -> int:
        """Without gradients, only the pixels and one layer's values exist at a time. Its norms and
        rotations are in float32."""
        pixels = 6 * self.patch**2 * (4 + item_bytes)
        layer = item_bytes * 6 * self.dim + max(3 * item_bytes * self.hidden_dim, 24 * self.dim)
        return tokens * self.merge**2 * (pixels + layer)


def read_tower(folder: Path) -> TowerSize | None:
    """None if the model cannot take images. The defaults are transformers'. Raises
    ModelConfigError."""
    match config := read_hf_config(folder):
        case {"model_type": "qwen2_5_vl" | "qwen3_5" as family, "vision_config": dict(vision)}:
            return _qwen(vision, gated=family == "qwen2_5_vl")
        case {"model_type": "idefics3", "vision_config": dict(vision), "text_config": dict(text)}:
            return _siglip(vision, integer(config, "scale_factor", 2), integer(text, "hidden_size"))
    return None


def _qwen(vision: HFConfig, *, gated: bool) -> TowerSize:
    get, names = partial(integer, vision), ("depth", "hidden_size", "intermediate_size")
    layers, dim, hidden = map(get, names, (32, 3584, 3420) if gated else (27, 1152, 4304))
    patch, merge = get("patch_size", 14 if gated else 16), get("spatial_merge_size", 2)
    count = 3 * get("temporal_patch_size", 2) * patch**2 * dim + layers * _layer(dim, hidden)
    count += (dim * merge**2 + 1) * (dim * merge**2 + get("out_hidden_size", 3584))
    if gated:  # its MLPs have a third matrix, and its norms no bias
        count += layers * ((dim + 1) * hidden - 2 * dim) + dim
    else:
        count += (get("num_position_embeddings", 2304) + 3) * dim
    return TowerSize(count, dim, hidden, patch, merge)


def _siglip(vision: HFConfig, merge: int, text_dim: int) -> TowerSize:
    get = partial(integer, vision)
    dim, hidden = get("hidden_size", 1152), get("intermediate_size", 3072)
    patch, tile = get("patch_size", 32), get("image_size", 224)
    count = get("num_hidden_layers", 12) * _layer(dim, hidden)
    count += (3 * patch**2 + (tile // patch) ** 2 + 3 + merge**2 * text_dim) * dim
    return TowerSize(count, dim, hidden, patch, merge, tile)


def _layer(dim: int, hidden: int) -> int:
    """Attention, an MLP and two norms, all with biases."""
    return 4 * (dim + 1) * dim + (2 * dim * hidden + hidden + dim) + 4 * dim
