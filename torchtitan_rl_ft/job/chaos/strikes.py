"""Tells from the lines of events.jsonl which orders have struck, and which are over. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.job.chaos.plan import Fault, Span


@dataclass
class _Strike:
    part: str
    step: int
    wall_s: float
    committed: int = 0  # the last commit since
    replaced: bool = False


class Strikes:
    """Follows each order that has struck, to tell when its span has passed."""

    def __init__(self) -> None:
        self._by_order: dict[str, _Strike] = {}

    def __contains__(self, order: str) -> bool:
        return order in self._by_order

    def see(self, line: Mapping[str, Any]) -> None:
        """Take the next line of events.jsonl."""
        kind, data = line.get("kind"), line.get("data", {})
        part = str(data.get("subject", line.get("name"))).partition(".")[0]
        if kind == Kind.CHAOS and data.get("order"):
            self._by_order[data["order"]] = _Strike(part, line["step"], line["wall_s"])
        elif kind == Kind.COMMIT:
            for strike in self._by_order.values():
                strike.committed = int(line.get("step") or 0)
        elif kind in (Kind.EXIT, Kind.SPAWN):
            for strike in self._by_order.values():
                strike.replaced |= strike.part == part

    def over(self, order: str, fault: Fault, wall_s: float) -> bool:
        """Whether the fault has struck, and its span has passed."""
        strike = self._by_order.get(order)
        if strike is None:
            return False
        if fault.span is Span.PROCESS:
            return strike.replaced
        if fault.span is Span.ONCE or fault.steps:
            return strike.committed >= strike.step + max(fault.steps, 1) - 1
        return fault.duration_s is not None and wall_s >= strike.wall_s + fault.duration_s
