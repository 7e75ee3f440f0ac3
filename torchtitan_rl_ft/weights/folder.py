"""Helpers for writing a policy folder: a Hugging Face directory with a manifest."""

from __future__ import annotations

import shutil
from pathlib import Path

ASSET_FILES = (
    "config.json",
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "vocab.json",
    "merges.txt",
)


def copy_assets(model: Path, folder: Path) -> None:
    """Copy the config and tokenizer files that `model` has into `folder`. Raises OSError."""
    for name in ASSET_FILES:
        if (model / name).exists():
            shutil.copyfile(model / name, folder / name)
