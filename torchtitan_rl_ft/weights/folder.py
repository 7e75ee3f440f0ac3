"""Helpers for writing a policy folder: a Hugging Face directory with a manifest."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from torchtitan_rl_ft.run_folder import fsync_dir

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


@contextlib.contextmanager
def replacing_folder(target: Path) -> Iterator[Path]:
    """Yield an empty folder that replaces `target` if the block succeeds. Unlike `atomic_folder`
    it takes no lock, so a frozen replica group cannot block the next one. Raises OSError."""
    target.parent.mkdir(parents=True, exist_ok=True)
    temp = Path(tempfile.mkdtemp(dir=target.parent, prefix=f".{target.name}."))
    try:
        yield temp
        temp.chmod(0o755)
        fsync_dir(temp)
        if target.exists():
            shutil.rmtree(target)
        temp.rename(target)
        fsync_dir(target.parent)
    finally:
        shutil.rmtree(temp, ignore_errors=True)
