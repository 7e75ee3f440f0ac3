"""Puts a job's limit on the size of images into an export's processor files, so that the exported
model sees images as it did in training."""

from __future__ import annotations

import contextlib
import json
import math
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.models.hf_config import read_json
from torchtitan_rl_ft.models.vision import vision_of

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")


def image_limit(job: Resolved) -> int | None:
    """`data.max_image_pixels`, or None if the run's data has no images. Raises OSError."""
    if not job.sections.data.has_rows:
        return None
    from torchtitan_rl_ft.task.data.snapshot import packs_of  # slow to import

    with contextlib.suppress(ValueError):  # damaged rows must not keep the weights from an export
        if not packs_of(job.run_folder):
            return None
    return job.sections.data.max_image_pixels


def limit_images(folder: Path, model: Path, max_pixels: int) -> None:
    """Edit the copies of the `model`'s files in `folder`. Raises ModelConfigError, OSError."""
    vision = vision_of(model)
    if vision is None:
        return
    least, most = vision.areas(max_pixels)
    own, outer = (read_json(p) if (p := folder / name).exists() else {} for name in PROCESSOR_FILES)
    settings: dict[str, Any]
    if vision.square:
        side = math.isqrt(most) // vision.unit
        tile = {"longest_edge": side * vision.unit}
        settings = {"do_image_splitting": False, "size": tile, "max_image_size": tile}
        outer["image_seq_len"] = side**2
    else:  # versions of transformers prefer different names
        size = {"shortest_edge": least, "longest_edge": most}
        settings = {"min_pixels": least, "max_pixels": most, "size": size}
    for part in filter(None, (own, outer.get("image_processor"))):
        part.update(settings)
    for name, content in zip(PROCESSOR_FILES, (own, outer), strict=True):
        if content:
            (folder / name).write_text(json.dumps(content, indent=2) + "\n")
