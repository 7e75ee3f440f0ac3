"""`torchtitan init`: copies the shipped example into a folder, to be edited."""

from __future__ import annotations

import os
from collections.abc import Container
from pathlib import Path

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.loading.toml_file import SHIPPED
from torchtitan_rl_ft.config.origins import Origin, Source

JOB_FILE = "job.toml"
_EXAMPLE = "smollm2_135m"
_TASK = "destinations"


def lacks_a_file(file: str | None, keys: Container[str]) -> bool:
    """Whether a job of the Python API has neither a file nor a registry module."""
    return file is None and "job.config_file" not in keys and "job.module" not in keys


def in_place_of_a_file() -> list[Override]:
    """For a job that a script describes."""
    return [Override("job.config_file", "", Origin(Source.FILE, "run() without a file"))]


def write_job(folder: Path) -> list[Path]:
    """Returns the files written. Never overwrites a file. Raises ConfigError."""
    job = (SHIPPED / f"{_EXAMPLE}.toml").read_text()
    contents = {
        folder / JOB_FILE: job.replace(f"{_TASK}/", "").replace(_EXAMPLE, "job"),
        **{folder / n: (SHIPPED / _TASK / n).read_text() for n in ("data.jsonl", "reward.py")},
    }
    existing = [str(path) for path in contents if os.path.lexists(path)]
    if existing:
        raise ConfigError(f"init would overwrite {', '.join(existing)}: choose another folder")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for path, text in contents.items():
            path.write_text(text)
    except OSError as e:
        raise ConfigError(f"cannot write to {folder}: {e.strerror}: choose another folder") from e
    return list(contents)
