"""The timeline of a prompt group, which its ACCEPT event carries for the trace of the run."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from torchtitan_rl_ft.samples import LegTrace


@dataclass(frozen=True)
class GroupTimes:
    """Times on the host's monotonic clock."""

    started_s: float
    asked_s: float  # when the successful request was sent
    generated_s: float
    judged_s: float
    failed: int  # attempts before that request
    legs: Sequence[Sequence[LegTrace]]  # per sample

    def to_json(self, rewards: Sequence[float]) -> dict[str, Any]:
        asked_s = self.asked_s
        ends_ms = [leg[3] for legs in self.legs for leg in legs]
        if ends_ms:  # the request may have joined an identical earlier one
            asked_s = min(asked_s, self.generated_s - max(ends_ms) / 1e3)
        at_s = (max(self.started_s, asked_s), self.generated_s, self.judged_s)
        return {
            "started_s": round(self.started_s, 6),
            "at_ms": [round((t - self.started_s) * 1e3, 1) for t in at_s],
            "failed": self.failed,
            "rewards": [round(r, 4) if math.isfinite(r) else None for r in rewards],
            "legs": self.legs,
        }
