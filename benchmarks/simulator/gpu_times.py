"""Reads recovery times from the result of `benchmarks.gpu_faults`."""

from __future__ import annotations

import json
from pathlib import Path

from benchmarks.simulator.parameters import Recovery

LOADS = ("1.7B", "0.6B")
"""Those that run on a GPU, the largest first."""


def measured(file: Path) -> Recovery | None:
    """Return the times of the largest load whose kills of both roles were measured, or None if the
    file has no such load or does not exist. Raises ValueError if it is no such result."""
    if not file.exists():
        return None
    try:
        parts = json.loads(file.read_bytes())["figures"]["parts"]
        for load in LOADS:
            kills = [parts.get(f"{load}/kill-{role}") for role in ("trainer", "engine")]
            if all(kill and not kill["problems"] for kill in kills):
                # The simulator adds the work that is repeated at its own step time.
                times_s = (max(0.0, k["added_s"] - k["parts_s"]["repeated work"]) for k in kills)
                return Recovery(f"measured at {load} on one GPU", *times_s)
    except (ValueError, KeyError, TypeError, AttributeError):
        raise ValueError(f"{file} holds no result of benchmarks.gpu_faults") from None
    return None
