"""How a vision-language model takes images, from the JSON files of its folder."""

from __future__ import annotations

import contextlib
import enum
import json
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from torchtitan_rl_ft.models.hf_config import (
    HFConfig,
    ModelConfigError,
    integer,
    read_hf_config,
    unsupported,
)
from torchtitan_rl_ft.models.images.marks import Mark
from torchtitan_rl_ft.models.images.tokens import MIN_TOKENS, ImageTokens

DEEPSTACK = "deepstack_visual_indexes"
_DEFAULT_DEEPSTACK = [8, 16, 24]


class Tower(enum.Enum):
    SIGLIP = enum.auto()
    QWEN2_5 = enum.auto()
    QWEN3 = enum.auto()
    QWEN3_DEEPSTACK = enum.auto()
    """Some inner layers also give features, which the decoder adds after its first layers."""


class SeeingFamily(NamedTuple):
    name: str
    tower: Tower


SEEING = {
    "qwen3_5": SeeingFamily("Qwen3.5", Tower.QWEN3),
    "qwen3_5_moe": SeeingFamily("Qwen3.5-MoE", Tower.QWEN3),
    "qwen3_vl": SeeingFamily("Qwen3-VL", Tower.QWEN3_DEEPSTACK),
    "qwen2_5_vl": SeeingFamily("Qwen2.5-VL", Tower.QWEN2_5),
    "idefics3": SeeingFamily("SmolVLM", Tower.SIGLIP),
}
"""The families that take images, by `model_type`. With one of these towers, a further family needs
only an entry here, and its name in `FAMILIES` of tests/support/vision_models.py."""

SEEING_NAMES = ", ".join(family.name for family in SEEING.values())


@dataclass(frozen=True)
class Vision:
    placeholder: str
    """What the chat template writes for an image. A mark takes its place."""

    before: str
    after: str
    """The special tokens around an image's features."""

    unit: int
    """The side of the square that becomes one token, in pixels."""

    min_pixels: int
    max_pixels: int
    square: bool
    """Every image becomes one tile of the same size."""

    mrope: bool

    patch: int = 14
    """The side of the tower's patches, in pixels."""

    def areas(self, max_pixels: int) -> tuple[int, int]:
        """The fewest and the most pixels of an image under this limit."""
        most = max(min(max_pixels, self.max_pixels), MIN_TOKENS * self.unit**2)
        return min(max(self.min_pixels, MIN_TOKENS * self.unit**2), most), most

    def seen_size(self, mark: Mark, max_pixels: int) -> tuple[int, int]:
        """The width and height to which an image is scaled."""
        image = self.tokens(mark, max_pixels)
        return image.columns * self.unit, image.rows * self.unit

    def tokens(self, mark: Mark, max_pixels: int) -> ImageTokens:
        """The grid that the model's processor would choose under this limit."""
        least, most = self.areas(max_pixels)
        if self.square:
            side = math.isqrt(most) // self.unit
            return ImageTokens(mark.digest, side, side)
        sides, area = (mark.height, mark.width), mark.height * mark.width
        grid = [round(side / self.unit) for side in sides]
        if math.prod(grid) * self.unit**2 > most:
            grid = [max(1, math.floor(s / math.sqrt(area / most) / self.unit)) for s in sides]
        elif math.prod(grid) * self.unit**2 < least:
            grid = [math.ceil(s * math.sqrt(least / area) / self.unit) for s in sides]
        longer, short = int(mark.width > mark.height), min(grid)
        # Rounding may leave too few tokens, or too many for a thin strip.
        grid[longer] = max(min(max(grid), most // self.unit**2 // short), -(-MIN_TOKENS // short))
        return ImageTokens(mark.digest, *grid)


def tower_kind(config: HFConfig) -> Tower | None:
    """None if the model cannot take images here."""
    family = SEEING.get(str(config.get("model_type")))
    return family.tower if family else None


def deepstack_layers(config: HFConfig) -> list[int]:
    """The tower's inner layers that give features in transformers. Raises ModelConfigError."""
    if tower_kind(config) is not Tower.QWEN3_DEEPSTACK:
        return []
    layers = (config.get("vision_config") or {}).get(DEEPSTACK, _DEFAULT_DEEPSTACK)
    if not isinstance(layers, list) or any(type(layer) is not int for layer in layers):
        raise unsupported(f"vision_config.{DEEPSTACK}", layers, "only a list of integers")
    return layers


def _check_deepstack(config: HFConfig) -> None:
    """SGLang gives deepstack to every Qwen3 tower, and uses its mergers in the layers' order."""
    vision, layers = config.get("vision_config") or {}, deepstack_layers(config)
    field, depth = f"vision_config.{DEEPSTACK}", integer(vision, "depth", 27)
    if vision.get(DEEPSTACK, _DEFAULT_DEEPSTACK) != layers:
        hint = "with images, SGLang would differ from transformers: set it to []"
        raise unsupported(field, vision.get(DEEPSTACK), hint)
    if layers != [layer for layer in range(depth) if layer in layers]:
        raise unsupported(field, layers, f"only ascending layers below the tower's depth, {depth}")


def vision_of(folder: Path) -> Vision | None:
    """None if the model cannot take images here. Raises ModelConfigError."""
    config = read_hf_config(folder)
    kind = tower_kind(config)
    if kind is None:
        return None
    if kind in (Tower.QWEN3, Tower.QWEN3_DEEPSTACK) and config.get("vision_config"):
        _check_deepstack(config)
    settings = image_settings(folder)
    if kind is Tower.SIGLIP:
        patch = integer(config.get("vision_config") or {}, "patch_size", 32)
        tile = integer(settings.get("max_image_size") or {}, "longest_edge", 364) ** 2
        unit, around = patch * integer(config, "scale_factor", 2), "<fake_token_around_image>"
        before = f"{around}<global-img>"
        return Vision("<image>", before, around, unit, tile, tile, True, False, patch)
    size, before, after = settings.get("size") or {}, "<|vision_start|>", "<|vision_end|>"
    patch = integer(settings, "patch_size", 14)
    unit = patch * integer(settings, "merge_size", 2)
    least = settings.get("min_pixels") or integer(size, "shortest_edge", 56 * 56)
    most = settings.get("max_pixels") or integer(size, "longest_edge", 28 * 28 * 1280)
    placeholder = f"{before}<|image_pad|>{after}"
    return Vision(placeholder, before, after, unit, least, most, False, True, patch)


def is_text_model(folder: Path) -> bool:
    """False also for a model that is not there."""
    with contextlib.suppress(ModelConfigError):
        return tower_kind(read_hf_config(folder)) is None
    return False


def pixel_settings(folder: Path) -> list[Any] | None:
    """All that decides the inputs of the tower, whichever version of transformers saved it. None
    if the model cannot take images."""
    try:
        vision, settings = vision_of(folder), image_settings(folder)
    except ModelConfigError:
        return None
    if vision is None:
        return None
    defaults: dict[str, Any] = dict.fromkeys(("do_resize", "do_rescale", "do_normalize"), True)
    defaults |= {"image_mean": None, "image_std": None, "rescale_factor": 1 / 255}
    defaults |= {"resample": 1 if vision.square else 3, "temporal_patch_size": 2}
    return [vision, *(settings.get(name, value) for name, value in defaults.items())]


def image_settings(folder: Path) -> dict[str, Any]:
    """Those of the image processor, from either file of transformers. Raises ModelConfigError."""
    path = folder / "processor_config.json"
    try:
        nested = json.loads(path.read_bytes()).get("image_processor") if path.exists() else None
        path = folder / "preprocessor_config.json"
        return dict(nested or json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError, AttributeError) as e:
        raise ModelConfigError(f"{path} cannot be read ({e}); copy it from the base model") from e
