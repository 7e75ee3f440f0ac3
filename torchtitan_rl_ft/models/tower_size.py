"""The size of a vision tower with its projector, from config.json alone."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from pathlib import Path

from torchtitan_rl_ft.models.hf_config import HFConfig, integer, read_hf_config
from torchtitan_rl_ft.models.vision import Tower, deepstack_layers, tower_kind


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

    deepstack_dim: int = 0
    """The width that a token's features have beyond its embedding."""

    def tokens(self, pixels: int) -> int:
        return max(1, min(pixels, self.tile**2 or pixels) // (self.patch * self.merge) ** 2)

    def activation_bytes(self, tokens: int, item_bytes: int) -> int:
        """Without gradients, only the pixels and one layer's values exist at a time. Its norms and
        rotations are in float32. Deepstack features wait for the last layer."""
        pixels = 6 * self.patch**2 * (4 + item_bytes)
        layer = item_bytes * 6 * self.dim + max(3 * item_bytes * self.hidden_dim, 24 * self.dim)
        return tokens * (self.merge**2 * (pixels + layer) + item_bytes * self.deepstack_dim)


def read_tower(folder: Path) -> TowerSize | None:
    """None if the model cannot take images. The defaults are transformers'. Raises
    ModelConfigError."""
    config = read_hf_config(folder)
    match tower_kind(config), config:
        case Tower.SIGLIP, {"vision_config": dict(vision), "text_config": dict(text)}:
            return _siglip(vision, integer(config, "scale_factor", 2), integer(text, "hidden_size"))
        case Tower.QWEN2_5, {"vision_config": dict(vision)}:
            return _qwen(vision, gated=True, deepstack=0)
        case Tower.QWEN3 | Tower.QWEN3_DEEPSTACK, {"vision_config": dict(vision)}:
            return _qwen(vision, gated=False, deepstack=len(deepstack_layers(config)))
    return None


def _qwen(vision: HFConfig, *, gated: bool, deepstack: int) -> TowerSize:
    get, names = partial(integer, vision), ("depth", "hidden_size", "intermediate_size")
    layers, dim, hidden = map(get, names, (32, 3584, 3420) if gated else (27, 1152, 4304))
    patch, merge = get("patch_size", 14 if gated else 16), get("spatial_merge_size", 2)
    count = 3 * get("temporal_patch_size", 2) * patch**2 * dim + layers * _layer(dim, hidden)
    merged, out = dim * merge**2, get("out_hidden_size", 3584)
    merger = (merged + 1) * (merged + out)
    count += merger + deepstack * (merger + 2 * merged)  # those have norms of the merged width
    if gated:  # its MLPs have a third matrix, and its norms no bias
        count += layers * ((dim + 1) * hidden - 2 * dim) + dim
    else:
        count += (get("num_position_embeddings", 2304) + 3) * dim
    return TowerSize(count, dim, hidden, patch, merge, deepstack_dim=deepstack * out)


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
