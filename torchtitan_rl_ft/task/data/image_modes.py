"""Converts the images of a column that `datasets` declares with a mode, as in `Image(mode="L")`."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.limits import MAX_IMAGE_BYTES
from torchtitan_rl_ft.task.data.columns import Row
from torchtitan_rl_ft.task.data.image_files import path_of


def columns_with_modes(features: dict[str, Any]) -> dict[str, Any]:
    """Those of `features` that declare a mode. They have the form of `Features.to_dict()`."""
    return {column: feature for column, feature in features.items() if _has_mode(feature)}


def in_declared_modes(row: Row, features: dict[str, Any], folder: Path) -> Row:
    """`folder` is where paths start. Raises OSError or ValueError if no file can hold a mode."""
    return row | {c: _converted(row[c], f, folder) for c, f in features.items() if c in row}


def _has_mode(feature: Any) -> bool:
    if not isinstance(feature, dict):
        return isinstance(feature, list) and any(map(_has_mode, feature))
    if feature.get("_type") == "Image":
        return bool(feature.get("mode") and feature.get("decode", True))
    return any(map(_has_mode, feature.values()))


def _converted(value: Any, feature: Any, folder: Path) -> Any:
    if not _has_mode(feature):
        return value
    if isinstance(value, list):
        inner = feature[0] if isinstance(feature, list) else feature.get("feature", feature)
        return [_converted(item, inner, folder) for item in value]
    if not (isinstance(value, dict) and isinstance(feature, dict)):
        return value
    if feature.get("_type") != "Image":
        fields = feature.get("feature", feature)  # a Sequence of dicts is stored as a dict of lists
        return {key: _converted(item, fields.get(key), folder) for key, item in value.items()}
    from torchtitan_rl_ft.models.images.decoding import in_mode  # text data needs no Pillow

    data = _content(value, folder)
    return value | {"bytes": new} if data and (new := in_mode(data, feature["mode"])) else value


def _content(image: dict[str, Any], folder: Path) -> bytes:
    """Empty if the file cannot be read, which the scan reports."""
    data = image.get("bytes")
    if data:
        return data.encode() if isinstance(data, str) else data
    with contextlib.suppress(OSError):
        path = path_of(image.get("path") or "", folder)
        if os.path.isfile(path) and os.path.getsize(path) <= MAX_IMAGE_BYTES:
            return Path(path).read_bytes()
    return b""
