"""Which safetensors file of an export holds each tensor, and where."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from torchtitan_rl_ft.models.files import WEIGHTS_FILE
from torchtitan_rl_ft.weights.image import Image

Specs = Mapping[str, tuple[str, Sequence[int]]]
"""Hugging Face name -> (safetensors dtype, shape)."""


class Layout:
    """The tensors fill the files in the order of their sorted names. The layout depends only on
    its arguments, so all ranks agree on it without communicating."""

    def __init__(self, specs: Specs, max_shard_size_gb: float = 0.0) -> None:
        """With a size of 0, or one that the model fits, there is one file."""
        parts = _split(specs, int(max_shard_size_gb * 1e9)) if max_shard_size_gb else [specs]
        names = [f"model-{i + 1:05d}-of-{len(parts):05d}.safetensors" for i in range(len(parts))]
        if len(parts) == 1:
            names = [WEIGHTS_FILE]
        self.files = {name: Image(part) for name, part in zip(names, parts, strict=True)}
        self.file_of = {t: name for name, image in self.files.items() for t in image.tensors}

    def index(self) -> dict[str, Any] | None:
        """The content of the index file, if there are several files."""
        if len(self.files) == 1:
            return None
        size = sum(image.nbytes - len(image.header) for image in self.files.values())
        return {"metadata": {"total_size": size}, "weight_map": self.file_of}


def _split(specs: Specs, limit: int) -> list[Specs]:
    empty = Image({}).nbytes + 8  # a header is padded to 8 bytes
    parts: list[dict[str, Any]] = []
    size = 0
    for name, span in Image(specs).tensors.items():
        entry = {name: {"dtype": span.dtype, "shape": span.shape, "data_offsets": [limit, limit]}}
        needed = span.end - span.start + len(json.dumps(entry))  # never less than in the header
        if not parts or size + needed > limit:
            parts.append({})
            size = empty
        parts[-1][name] = specs[name]
        size += needed
    return list(parts)
