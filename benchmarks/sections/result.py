"""A result file, as the sections read it."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Result:
    """The content of one result file."""

    data: dict[str, Any]

    @classmethod
    def read(cls, path: Path) -> Result:
        """Read a JSON file. Raises ValueError or OSError."""
        try:
            found = json.loads(path.read_text())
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
        for name, found in self.aims.items():
            if name.startswith(aim):
                return found["value"]
        raise KeyError(aim)

    def provenances(self) -> list[dict[str, str]]:
        """Return the provenance of each run that went into the file.

        Some benchmarks add their parts to one file in separate runs. Each part then has its own.
        """
        parts = self.figures.get("parts")
        return [run["provenance"] for run in (parts.values() if parts else [self.data])]
