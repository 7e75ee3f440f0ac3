"""`torchtitan init`: copies the shipped example into a folder, to be edited."""

from __future__ import annotations

import os
from pathlib import Path

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.toml_file import SHIPPED

JOB_FILE = "job.toml"
_EXAMPLE = "smollm2_135m"
_TASK = "destinations"


def write_job(folder: Path) -> list[Path]:
    """Returns the files written. Never overwrites a file. Raises ConfigError."""
    job = (SHIPPED / f"{_EXAMPLE}.toml").read_text()
    contents = {
        folder / JOB_FILE: job.replace(f"{_TASK}/", "").replace(_EXAMPLE, "job"),
        **{folder / n: (SHIPPED / _TASK / n).read_text() for n in ("data.jsonl", "reward.py")},
    }
    if existing := [str(path) for path in contents if os.path.lexists(path)]:
        raise ConfigError(f"init would overwrite {', '.join(existing)}: choose another folder")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for path, text in contents.items():
            path.write_text(text)
    except OSError as e:
        raise ConfigError(f"cannot write to {folder}: {e.strerror}: choose another folder") from e
    return list(contents)
