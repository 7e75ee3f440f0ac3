"""A result file, as the sections read it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from benchmarks.sections.text import number


@dataclass(frozen=True)
class Result:
    """The content of one result file."""

    data: dict[str, Any]

    @property
    def figures(self) -> dict[str, Any]:
        return self.data.get("figures", self.data)

    @property
    def aims(self) -> dict[str, dict[str, Any]]:
        return self.data.get("aims", {})

    def value(self, aim: str) -> float:
        """The measured value of the aim whose name starts with `aim`."""
        return next(a["value"] for name, a in self.aims.items() if name.startswith(aim))

    def verdict(self, aim: str, unit: str = "") -> str:
        found = self.aims[aim]
        interval = found.get("interval")
        spread = "95 % interval {:.3g} to {:.3g}; ".format(*interval) if interval else ""
        return f"{spread}aim: {number(found['aim'])}{unit}, {self.word(aim)}"

    def word(self, aim: str) -> str:
        found = self.aims[aim]
        return "undecided" if "undecided" in found else "met" if found["met"] else "**missed**"

    def records(self, table: int) -> list[dict[str, Any]]:
        found = self.data["tables"][table]
        return [dict(zip(found["head"], row, strict=True)) for row in found["rows"]]

    def commits(self) -> str:
        """The commits that the file itself names. Its parts can run at different ones."""
        if "commit" in self.data:
            return self.data["commit"]
        parts = self.data.get("parts") or self.figures.get("parts", {})
        return ", ".join(sorted({part["commit"] for part in parts.values()}))

    def transports(self) -> str:
        """The weight transports that the jobs used, if recorded."""
        jobs = [*self.data.get("arms", []), self.figures]
        return ", ".join(sorted({job["transport"] for job in jobs if job.get("transport")}))
