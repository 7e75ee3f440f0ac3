"""One row of the table that `torchtitan doctor` prints."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Finding:
    """`ok` is None for a note that is not a fault. `mend` is the remedy."""

    name: str
    ok: bool | None
    text: str
    mend: str = ""

    def line(self) -> str:
        mark = {True: "ok", False: "FAULT", None: "note"}[self.ok]
        return f"{mark:<7}{self.name:<12}{self.text}" + (f": {self.mend}" if self.mend else "")
