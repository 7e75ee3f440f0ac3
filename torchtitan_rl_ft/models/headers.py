"""Which tensors a model's weight files hold, read without their data."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, BinaryIO

from safetensors import SafetensorError, safe_open

from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_json, refuse_lfs_pointer

INDEX_FILE = "model.safetensors.index.json"


def weight_map(folder: Path) -> dict[str, str] | None:
    """The file of each tensor, if the folder has an index. Raises ModelConfigError."""
    index = folder / INDEX_FILE
    if not index.exists():
        return None
    files = read_json(index).get("weight_map")
    if not isinstance(files, dict) or not files:
        raise ModelConfigError(f"{index} is not an index of weights: it has no weight_map")
    for name in files.values():
        if not isinstance(name, str) or "/" in name or not name.endswith(".safetensors"):
            raise ModelConfigError(f"{index} names {name!r}, not a safetensors file beside it")
    return files


def tensor_names(folder: Path) -> list[str]:
    """Empty if the folder has neither weights nor their index. Raises ModelConfigError."""
    try:
        files = weight_map(folder)
        if files:
            return list(files)
        return [name for file in glob(folder, "*.safetensors") for name in read_header(file)]
    except OSError as e:
        raise ModelConfigError(f"the weights in {folder} cannot be read: {e}") from None


def read_header(path: Path) -> dict[str, tuple[str, list[int]]]:
    if not path.exists():
        raise ModelConfigError(f"{path} is missing: download the model again")
    refuse_lfs_pointer(path)
    try:
        with safe_open(path, framework="numpy") as file:
            slices = {name: file.get_slice(name) for name in file.keys()}  # noqa: SIM118
            return {name: (s.get_dtype(), s.get_shape()) for name, s in slices.items()}
    except SafetensorError as e:
        raise ModelConfigError(f"{path} is truncated or damaged ({e}): download it again") from None


def raw_header(file: BinaryIO) -> dict[str, Any]:
    """The header of a file that `read_header` accepts. Its offsets count from where this ends."""
    return json.loads(file.read(int.from_bytes(file.read(8), "little")))
