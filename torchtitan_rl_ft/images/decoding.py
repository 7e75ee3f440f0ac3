"""Decodes an image file as a viewer shows it. Engines, trainers, rewards and pages share this."""

from __future__ import annotations

import io

from PIL import Image, ImageOps


def decode(data: bytes) -> Image.Image:
    """Upright and in RGB, with transparent parts on white."""
    image = ImageOps.exif_transpose(Image.open(io.BytesIO(data))).convert("RGBA")
    return Image.alpha_composite(Image.new("RGBA", image.size, "white"), image).convert("RGB")
