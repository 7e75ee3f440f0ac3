"""The time that chat templates print as now: the start of the run, in UTC.

With the clock's time, a delay or a resume could change a prompt. A process serves one run, so the
time is global, and also reaches the templates that plug-ins open.
"""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.config.errors import ConfigError

FILE = "start_time.txt"

_start = datetime.now(UTC)
_formats: set[str] = set()


def strftime(format: str) -> str:
    text = _start.strftime(format)
    _formats.add(format)
    return text


def printed() -> dict[str, str]:
    """The time in each format that a template has asked for. A cached prompt may depend on it."""
    return {format: _start.strftime(format) for format in tuple(_formats)}


def load(run: Path, *, record: bool) -> None:
    """Use the time of the run in this folder. If it has none, take the present, and store that if
    `record` is set. Raises ConfigError, OSError."""
    global _start
    path = run / FILE
    stored = read_if_exists(path) if run.is_dir() else None
    try:
        _start = datetime.fromisoformat(stored.decode().strip()) if stored else datetime.now(UTC)
    except ValueError as e:
        raise ConfigError(f"{path} is damaged ({e}): remove it to use today's date") from e
    if record and not stored:
        write_atomic(path, f"{_start.isoformat()}\n".encode())
