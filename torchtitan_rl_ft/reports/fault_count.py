"""How many faults a run has survived, and which processes have not come back."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass

from torchtitan_rl_ft.events.model import RunModel
from torchtitan_rl_ft.events.outage import Outage
from torchtitan_rl_ft.events.processes import role_of


@dataclass(frozen=True)
class FaultCount:
    """Over all run segments, by role. A lost node is one fault, with the role "node"."""

    survived: dict[str, int]
    unrecovered: dict[str, int]

    @classmethod
    def of(cls, model: RunModel) -> FaultCount:
        """`model` must keep its segments."""
        outages = model.outages.all()
        crashes = [name for segment in model.segments for name in segment.crashes]
        # A crash without an outage is that of a process that stops no work, such as a standby.
        stopped_work = {o.name for o in outages}
        survived = Counter(role_of(name) for name in crashes if name not in stopped_work)
        survived += Counter(environment=model.replaced_workers)
        unrecovered: Counter[str] = Counter()
        down = _still_down(model)
        faults = [o for o in outages if _is_fault(o, crashes)]
        for role, parts in _by_node(faults):
            is_over = not any(o in down[o.name] for o in parts)
            (survived if is_over else unrecovered)[role] += 1
        return cls(dict(survived.most_common()), dict(unrecovered.most_common()))

    def __bool__(self) -> bool:
        return bool(self.survived or self.unrecovered)

    def text(self) -> str:
        counts = (("survived", self.survived), ("not recovered", self.unrecovered))
        parts = [
            f"{sum(by_role.values())} {state} ({', '.join(f'{r} {n}' for r, n in by_role.items())})"
            for state, by_role in counts
            if by_role
        ]
        return ", ".join(parts) or "none"


def _is_fault(outage: Outage, crashes: list[str]) -> bool:
    """A drain is no fault, nor is the exit of a process that was signalled along with its job."""
    if outage.closed or outage.injected or outage.lost_node or outage.role == "supervisor":
        return not outage.drained
    return not outage.drained and (outage.retired_s is None or outage.name in crashes)


def _still_down(model: RunModel) -> dict[str, list[Outage]]:
    """By process, the outages since it last worked. A resumed run starts every process anew, so
    its first commit ends all earlier outages."""
    down: dict[str, list[Outage]] = defaultdict(list)
    for outage in model.outages.current() if model.commits else model.outages.all():
        if outage.done_s is None:
            down[outage.name].append(outage)
        else:
            down[outage.name].clear()
    return down


def _by_node(outages: list[Outage]) -> list[tuple[str, list[Outage]]]:
    """The role and the outages of each fault. A node can be lost more than once."""
    losses: dict[tuple[str, int], list[Outage]] = defaultdict(list)
    seen: Counter[tuple[str, str]] = Counter()
    for outage in outages:
        if (node := outage.lost_node) is not None:
            seen[node, outage.name] += 1
            losses[node, seen[node, outage.name]].append(outage)
    alone = [(o.role, [o]) for o in outages if o.lost_node is None]
    return alone + [("node", parts) for parts in losses.values()]
