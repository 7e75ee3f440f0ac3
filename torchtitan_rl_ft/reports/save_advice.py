"""How often a run fails, and how often it should therefore save a checkpoint."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass

from torchtitan_rl_ft.base.events.bounded import Durations
from torchtitan_rl_ft.base.events.faults import FaultRecord
from torchtitan_rl_ft.base.events.model import RunModel
from torchtitan_rl_ft.base.events.processes import role_of
from torchtitan_rl_ft.base.host.terminal import duration


def optimum_interval_s(save_cost_s: float, mtbf_s: float) -> float:
    """The interval that minimizes saving plus redone work, if a save is short against the MTBF.

    J. W. Young, "A first order approximation to the optimum checkpoint interval", Communications
    of the ACM 17(9), 1974.
    """
    return math.sqrt(2.0 * save_cost_s * mtbf_s)


@dataclass(frozen=True)
class SaveAdvice:
    """Observed over all run segments. None means that there is no observation yet."""

    wall_s: float  # the time that the run was up
    faults: dict[str, int]  # by role; a lost node counts as a trainer if it had one
    save_cost_s: float | None  # the median time for which a save blocks training
    step_s: float | None  # the median time between commits
    state_faults: int  # those that lost steps which a later checkpoint would have kept
    write_s: float = 0.0  # how long a save takes, including the time in the background

    @classmethod
    def of(cls, model: RunModel) -> SaveAdvice:
        segments, records = model.segments, model.faults.records
        faults = Counter(map(_role, records))
        costs = sum((s.save_costs for s in segments), Durations())
        steps = sum((s.step_times for s in segments), Durations())
        return cls(
            wall_s=sum(s.end_s - s.start_s for s in segments),
            faults=dict(faults),
            save_cost_s=costs.median() if costs.count else None,
            step_s=steps.median() if steps.count else None,
            state_faults=sum(record.rewound for record in records),
            write_s=next((s.write_s for s in reversed(segments) if s.write_s), 0.0),
        )

    @property
    def mtbf_s(self) -> float | None:
        return self.wall_s / sum(self.faults.values()) if self.faults else None

    @property
    def state_mtbf_s(self) -> float | None:
        return self.wall_s / self.state_faults if self.state_faults else None

    @property
    def interval_s(self) -> float | None:
        if self.save_cost_s is None or self.state_mtbf_s is None:
            return None
        # A save that is due sooner would wait for the previous one.
        return max(self.write_s, optimum_interval_s(self.save_cost_s, self.state_mtbf_s))

    def lines(self) -> list[str]:
        if self.mtbf_s is None:
            return [f"no fault in {duration(self.wall_s)}"]
        roles = ", ".join(f"{role} {n}" for role, n in sorted(self.faults.items()))
        lines = [f"{duration(self.mtbf_s)} between faults ({roles} in {duration(self.wall_s)})"]
        interval_s = self.interval_s
        if interval_s is not None:
            assert self.save_cost_s is not None and self.state_mtbf_s is not None
            steps = self.step_s and max(1, round(interval_s / self.step_s))
            lines.append(
                f"a checkpoint costs {duration(self.save_cost_s, 2)} and faults go back to one "
                f"every {duration(self.state_mtbf_s)}: save every {duration(interval_s)}"
                + (f" (checkpoint.interval = {steps})" if steps else "")
            )
        elif not self.state_faults:
            lines.append("no step was repeated for lack of a checkpoint")
        return lines


def _role(fault: FaultRecord) -> str:
    roles = [role_of(name) for name in fault.parts] if fault.role == "node" else [fault.role]
    return "trainer" if "trainer" in roles else roles[0]
