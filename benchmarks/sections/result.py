"""A result file, as the sections read it."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.sections.text import with_error


@dataclass(frozen=True)
class Result:
    """The content of one result file."""

    data: dict[str, Any]

    @classmethod
    def read(cls, path: Path) -> Result:
        """Read a JSON file, or the line of JSON in a text file. Raises ValueError or OSError."""
        text = path.read_text()
        if path.suffix == ".txt":
            text = next((line for line in text.splitlines() if line.startswith("{")), "")
        try:
            found = json.loads(text)
        except ValueError as e:
            raise ValueError(f"{path} is not valid JSON: {e}") from None
        if not isinstance(found, dict):
            raise ValueError(f"{path} is not a JSON object")
        return cls(found)

    @property
    def figures(self) -> dict[str, Any]:
        return self.data.get("figures", self.data)

    @property
    def aims(self) -> dict[str, dict[str, Any]]:
        return self.data.get("aims", {})

    def value(self, aim: str) -> float:
        """Return the measured value of the first aim whose name starts with `aim`."""
        return self._aim(aim)["value"]

    def estimate(self, aim: str, form: str) -> str:
        """Format the measured value of an aim, with its 95 % interval if it has one."""
        found = self._aim(aim)
        low, high = found.get("interval", (-math.inf, math.inf))
        return with_error(found["value"], (high - low) / 2, form)

    def provenances(self) -> list[dict[str, str]]:
        """Return the provenance of each run that went into the file.

        Some benchmarks add their parts to one file in separate runs. Each part then has its own.
        """
        parts = self.figures.get("parts")
        return [run["provenance"] for run in (parts.values() if parts else [self.data])]

    def _aim(self, start: str) -> dict[str, Any]:
        for name, aim in self.aims.items():
            if name.startswith(start):
                return aim
        raise KeyError(start)
