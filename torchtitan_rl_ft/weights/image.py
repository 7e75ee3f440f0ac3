"""The image of a version: the byte layout of its `model.safetensors`.

The image is the header followed by the tensors, sorted by name and without gaps. It depends only
on names, dtypes and shapes, so all ranks agree on every offset without communicating.
"""

from __future__ import annotations

import hashlib
import json
import math
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any

from torchtitan_rl_ft.weights.tensor_files import ITEM_BYTES, TensorSpan

WEIGHTS_FILE = "model.safetensors"

Range = tuple[int, int]
"""The bytes [start, end) of an image."""


class Image:
    """`header` is 8 bytes of length (little-endian) and JSON, padded with spaces to a multiple of
    8. `tensors` is in file order, with offsets in the file. `nbytes` is the size of the file."""

    def __init__(self, specs: Mapping[str, tuple[str, Sequence[int]]]) -> None:
        """`specs` maps each tensor's name to its safetensors dtype and its shape."""
        fields: dict[str, Any] = {"__metadata__": {"format": "pt"}}
        end = 0
        for name, (dtype, shape) in sorted(specs.items()):
            start, end = end, end + math.prod(shape) * ITEM_BYTES[dtype]
            fields[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [start, end]}
        text = json.dumps(fields, separators=(",", ":")).encode()
        text += b" " * (-len(text) % 8)
        self.header = len(text).to_bytes(8, "little") + text
        self.nbytes = len(self.header) + end
        self.tensors: dict[str, TensorSpan] = {}
        for name, (dtype, shape) in sorted(specs.items()):
            start, end = (len(self.header) + at for at in fields[name]["data_offsets"])
            self.tensors[name] = TensorSpan(dtype, list(shape), start, end)

    @cached_property
    def layout_digest(self) -> str:
        """Equal exactly for images with equal names, dtypes and shapes."""
        return hashlib.sha256(self.header).hexdigest()


def merge(ranges: Iterable[Range]) -> list[Range]:
    """The union of `ranges`, sorted and in as few ranges as possible."""
    merged: list[Range] = []
    for start, end in sorted(r for r in ranges if r[0] < r[1]):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((start, end))
    return merged


def lie_within(parts: Iterable[Range], ranges: Sequence[Range]) -> bool:
    """Whether each of `parts` lies in one of `ranges`, which are sorted and do not overlap."""
    starts = [start for start, _ in ranges]
    return all((i := bisect_right(starts, a)) and b <= ranges[i - 1][1] for a, b in parts)


def total(ranges: Iterable[Range]) -> int:
    return sum(end - start for start, end in ranges)
