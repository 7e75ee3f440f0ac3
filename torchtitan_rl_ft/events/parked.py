"""Which processes of a run are parked. A run with any is degraded."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torchtitan_rl_ft.events.log import Kind


class Parked:
    """Fed with the lines of the event log."""

    def __init__(self) -> None:
        self._owners: dict[str, str] = {}  # parked process -> the role that supervises it

    @property
    def names(self) -> list[str]:
        return sorted(self._owners)

    def add(self, line: Mapping[str, Any]) -> None:
        kind, data = line.get("kind"), line.get("data")
        subject = str(data.get("subject")) if isinstance(data, dict) else ""
        if kind == Kind.RUN:
            self._owners.clear()
        elif kind == Kind.PARK and line.get("phase") == "parked":
            self._owners[subject] = str(line.get("name"))
        elif kind == Kind.PARK:
            self._owners.pop(subject, None)
        elif kind == Kind.EXIT:  # a restarted role gives its children new budgets
            self._owners = {n: owner for n, owner in self._owners.items() if owner != subject}
