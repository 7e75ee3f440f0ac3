"""The Prometheus and OpenTelemetry names of the keys of `metrics.jsonl`."""

from __future__ import annotations

import re

PREFIX = "rl_ft_"


def exported_name(key: str) -> str:
    """For example, `time/step_s` becomes `rl_ft_time_step_seconds`."""
    name = re.sub(r"[^a-zA-Z0-9_]", "_", key)
    return PREFIX + re.sub(r"_s$", "_seconds", name)
