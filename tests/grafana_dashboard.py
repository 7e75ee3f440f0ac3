"""The Grafana dashboard and the alert rules of the repository, and what they ask Prometheus."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

FILE = Path(__file__).parent.parent / "grafana" / "torchtitan_rl_ft.json"
DASHBOARD: dict[str, Any] = json.loads(FILE.read_text())

ALERTS_FILE = FILE.with_name("alerts.yml")
ALERTS = {
    r["alert"]: r["expr"] for r in yaml.safe_load(ALERTS_FILE.read_text())["groups"][0]["rules"]
}


def queries() -> list[str]:
    """Every query, variables and annotations included."""
    return list(_queries(DASHBOARD))


def _queries(node: Any) -> Iterator[str]:
    if isinstance(node, dict):
        for key, value in node.items():
            if key in ("expr", "definition") and isinstance(value, str):
                yield value
            else:
                yield from _queries(value)
    elif isinstance(node, list):
        for value in node:
            yield from _queries(value)


def metric_names(query: str) -> set[str]:
    return set(re.findall(r"\brl_ft_\w+", query))


def as_asked(query: str) -> str:
    """With the variables filled in, as Grafana does."""
    return query.replace("$instance", ".*").replace("$__rate_interval", "1m")
