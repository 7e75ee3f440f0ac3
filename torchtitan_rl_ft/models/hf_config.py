"""Read the JSON files of a Hugging Face model folder."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

HFConfig = Mapping[str, Any]

# These describe the files and the library that wrote them, not the model.
NOT_THE_MODEL = ("_name_or_path", "transformers_version", "torch_dtype", "dtype")


class ModelConfigError(ValueError):
    """The model directory or flavor cannot be trained."""


def refuse_lfs_pointer(path: Path) -> None:
    """Raises ModelConfigError, OSError."""
    with open(path, "rb") as file:
        if file.read(64).startswith(b"version https://git-lfs"):
            raise ModelConfigError(f"{path} is a Git LFS pointer: run `git lfs pull` in its folder")


def read_json(path: Path) -> dict[str, Any]:
    """Raises ModelConfigError."""
    try:
        refuse_lfs_pointer(path)
        data = json.loads(path.read_bytes())
    except FileNotFoundError:
        raise ModelConfigError(
            f"{path} does not exist: not a Hugging Face model directory"
        ) from None
    except OSError as e:
        raise ModelConfigError(f"{path} cannot be read: {e.strerror}") from None
    except (json.JSONDecodeError, UnicodeDecodeError) as e:
        raise ModelConfigError(f"{path} is not JSON: {e}") from None
    if not isinstance(data, dict):
        raise ModelConfigError(f"{path} is not a JSON object")
    return data


def read_hf_config(hf_assets_path: str | Path) -> dict[str, Any]:
    """Raises ModelConfigError."""
    return read_json(Path(hf_assets_path) / "config.json")


def config_digest(hf: HFConfig, flavor: str) -> str:
    """Identify an architecture. Checkpoints store this digest, so its recipe must not change."""
    fields = {k: v for k, v in hf.items() if k not in NOT_THE_MODEL}
    text = json.dumps([hf.get("model_type"), flavor, fields], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def unsupported(field: str, value: Any, supported: str) -> ModelConfigError:
    return ModelConfigError(
        f"config.json: {field} = {json.dumps(value)[:120]} is not supported ({supported})"
    )


def number(hf: HFConfig, field: str, default: float | None = None) -> float:
    """A positive field, required unless it has a default. Raises ModelConfigError."""
    value = default if hf.get(field) is None else hf[field]
    if value is None:
        raise ModelConfigError(f"config.json lacks {field!r}")
    if type(value) not in (int, float) or not 0 < value < math.inf:
        raise unsupported(field, value, "only a positive number")
    return float(value)


def integer(hf: HFConfig, field: str, default: int | None = None) -> int:
    """As `number`, for a size."""
    value = number(hf, field, default)
    if not value.is_integer():
        raise unsupported(field, value, "only an integer")
    return int(value)


def configured_token_ids(folder: Path, *fields: str) -> set[int]:
    """The ids that config.json and generation_config.json give for fields such as `eos_token_id`.
    Raises ModelConfigError."""
    found: set[int] = set()
    for path in (folder / "config.json", folder / "generation_config.json"):
        config = optional_json(path)
        text = config.get("text_config")
        for field in fields:
            value = config.get(field)
            if value is None and isinstance(text, dict):
                value = text.get(field)
            ids = value if isinstance(value, list) else [] if value is None else [value]
            if any(type(i) is not int for i in ids):
                raise ModelConfigError(f"{path}: {field} = {value!r} is not a token id")
            found.update(i for i in ids if i >= 0)
    return found


def optional_json(path: Path) -> dict[str, Any]:
    return read_json(path) if path.exists() else {}
