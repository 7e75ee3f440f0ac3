"""Up to 0.5.0, `export.json` had the path of the run folder."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.weights.export.writer import run_digest


def digest_of_run(record: Mapping[str, Any]) -> str | None:
    """Return the digest by which today's records name a run, for a record that has its path."""
    path = record.get("run")
    return run_digest(Path(path)) if isinstance(path, str) else None
