"""Decodes an image file as a viewer shows it. Engines, trainers, rewards and pages share this."""

from __future__ import annotations

import contextlib
import io

import numpy as np
from PIL import ExifTags, Image, ImageCms

from torchtitan_rl_ft.base.limits import MAX_PIXELS

FORMATS = ("PNG", "JPEG", "WEBP", "GIF", "BMP", "TIFF", "AVIF")
"""Pillow's other readers are less tested, and the one for EPS runs a program."""

LOSSLESS = dict.fromkeys(("1", "L", "LA", "P", "RGBA", "I;16"), "PNG") | {"I": "TIFF", "F": "TIFF"}
"""The format that keeps the values of a mask or the like, by its mode."""

_TOO_LARGE = f"it has more than the limit of {MAX_PIXELS:,} pixels; scale it down"
_UPRIGHT = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}


class BadImage(ValueError):
    """The message has the reason and the remedy."""


def decode(data: bytes) -> Image.Image:
    """Upright and in sRGB, with transparent parts on white. `data` has passed `checked_size`."""
    return as_shown(_open(data))


def decode_as_stored(data: bytes) -> Image.Image:
    """Upright, but in its own mode, so that a mask keeps its values."""
    image = _open(data)
    turn = _stated_orientation(image)
    return image.copy() if turn == 1 else image.transpose(_UPRIGHT[turn])


def in_mode(data: bytes, mode: str) -> bytes | None:
    """A file with the image converted to `mode`. None if it has that mode, or is unreadable.
    Raises OSError or ValueError if no file can hold the mode."""
    try:
        if _open(data).mode == mode:
            return None
        image = decode_as_stored(data)
    except Exception:  # `checked_size` tells why
        return None
    file = io.BytesIO()
    image.convert(mode).save(file, (LOSSLESS | {"RGB": "PNG"}).get(mode, "TIFF"), compress_level=1)
    return file.getvalue()


def stored_form(data: bytes) -> tuple[str, tuple[int, int]]:
    """The mode and size that `decode_as_stored` will give. Raises OSError, ValueError."""
    try:
        image = _open(data)
    except Image.DecompressionBombError:
        raise BadImage(_TOO_LARGE) from None
    width, height = image.size
    return image.mode, (height, width) if _stated_orientation(image) >= 5 else (width, height)


def checked_size(data: bytes) -> tuple[int, int]:
    """The width and height that `decode` will give. Raises BadImage if it would fail."""
    try:
        image = _open(data)
        width, height = image.size
        if not image.draft(None, (1, 1)):  # this reads all of a JPEG, at an eighth of its size
            return as_shown(image).size
        image.load()
        return (height, width) if _orientation(image) >= 5 else (width, height)
    except BadImage:
        raise
    except Image.DecompressionBombError:
        raise BadImage(_TOO_LARGE) from None
    except Image.UnidentifiedImageError:
        raise BadImage(f"it is no readable image; save it as one of {', '.join(FORMATS)}") from None
    except Exception as e:  # the decoders raise many unrelated types
        raise BadImage(f"it is damaged or cut off ({e}); replace it") from e


def as_shown(image: Image.Image) -> Image.Image:
    """A copy without metadata, so that nothing applies it a second time."""
    image.load()
    turn, profile = _UPRIGHT.get(_orientation(image)), image.info.get("icc_profile")
    if image.mode.startswith(("I", "F")):
        image = _eight_bits(image)
    alpha = image.convert("RGBA").getchannel("A") if image.has_transparency_data else None
    if alpha and image.mode != "LA":
        image = image.convert("RGBA")
    image = image.convert({"L": "L", "LA": "L", "CMYK": "CMYK"}.get(image.mode, "RGB"))
    if profile:
        with contextlib.suppress(ImageCms.PyCMSError):  # viewers also ignore an unusable one
            profiles = io.BytesIO(profile), ImageCms.createProfile("sRGB")
            image = ImageCms.profileToProfile(image, *profiles, outputMode="RGB") or image
    shown = Image.new("RGB", image.size, "white")
    shown.paste(image, mask=alpha)
    return shown if turn is None else shown.transpose(turn)


def _open(data: bytes) -> Image.Image:
    Image.init()
    image = Image.open(io.BytesIO(data), formats=[f for f in FORMATS if f in Image.OPEN])
    if image.width * image.height > MAX_PIXELS:
        raise BadImage(_TOO_LARGE)
    # A phone's JPEG may have further frames for depth or HDR.
    if image.format != "MPO" and getattr(image, "is_animated", False):
        raise BadImage("it has several frames, and video is not supported; save one frame")
    return image


def _orientation(image: Image.Image) -> int:
    """Pillow's `exif_transpose` also rewrites the metadata, which fails for some cameras."""
    with contextlib.suppress(Exception):  # damaged metadata does not harm the picture
        value = image.getexif()[ExifTags.Base.Orientation]
        if value in _UPRIGHT:
            return value
    return 1


def _stated_orientation(image: Image.Image) -> int:
    """From the header alone, which needs no decoding."""
    return _orientation(image) if "exif" in image.info else 1


def _eight_bits(image: Image.Image) -> Image.Image:
    """Pillow would clip deep grey. Where the mode has no fixed white, the values suggest one."""
    values = np.nan_to_num(np.asarray(image, np.float32))
    whites = (65535,) if ";16" in image.mode else (1, 255, 65535, values.max())
    white = next(each for each in whites if values.max() <= each)
    values[values == image.info.get("transparency", np.nan)] = white
    return Image.fromarray(np.rint(values.clip(0) * (255 / white)).astype(np.uint8))
