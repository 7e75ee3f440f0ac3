"""Installs TRL for this benchmark only, beside the project's torch and transformers."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

PINS = {"trl": "1.20.0", "accelerate": "1.16.0"}


def default_folder() -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache / "torchtitan_rl_ft" / "-".join(f"{n}-{v}" for n, v in PINS.items())


def provide(folder: Path) -> None:
    """Install the pinned versions if `folder` does not exist. Raises ValueError."""
    pins = [f"{name}=={version}" for name, version in PINS.items()]
    if not folder.exists():
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        if subprocess.run([*pip, "--no-deps", "--target", str(folder), *pins]).returncode:
            raise ValueError(f"pip could not install {' and '.join(pins)} into {folder}")
    if not all((folder / f"{n}-{v}.dist-info").is_dir() for n, v in PINS.items()):
        raise ValueError(f"{folder} lacks {' or '.join(pins)}: remove it, or name a new folder")
