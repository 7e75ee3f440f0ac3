"""Small copies of a prompt's images. They are stored with the responses that pages show, and so
outlast `RUN/images/`."""

from __future__ import annotations

import base64
import contextlib
import functools
import io
import math
from pathlib import Path

from torchtitan_rl_ft.models.images.marks import marks_in
from torchtitan_rl_ft.models.images.packs import ImageLost, read_image

PIXELS, MAX_IMAGES, MAX_CHARS = 320 * 240, 16, 2**16
"""For all thumbnails of one prompt."""

MAX_SIDE = 640


def thumbnails(folder: Path, prompt: str, max_chars: int = MAX_CHARS) -> dict[str, str]:
    """JPEG files in base64, by mark. Leaves out those that cannot be read or do not fit."""
    marks, found = list(dict.fromkeys(marks_in(prompt)))[:MAX_IMAGES], {}
    room = min(max_chars, MAX_CHARS)
    for mark in marks:
        with contextlib.suppress(ImageLost):  # serving or a trainer reports it
            text = _thumbnail(folder, mark.digest, PIXELS // len(marks))
            if len(text) <= room:
                found[str(mark)], room = text, room - len(text)
    return found


@functools.lru_cache(64)
def _thumbnail(folder: Path, digest: str, pixels: int) -> str:
    data, out = read_image(folder, digest), io.BytesIO()
    from torchtitan_rl_ft.models.images.decoding import decode  # imports PIL

    image = decode(data)
    longest = max(image.size)
    side = min(MAX_SIDE, longest, math.isqrt(pixels * longest // min(image.size)))
    # Pillow's `thumbnail` would round the short side of a thin image to 0.
    width, height = (max(1, round(length * side / longest)) for length in image.size)
    image = image.resize((width, height), reducing_gap=2)
    image.save(out, "JPEG", quality=70, optimize=True, comment=b"")
    return base64.b64encode(out.getvalue()).decode()
