"""What the kills cost, and where the time of an undisturbed step goes."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean, median
from typing import Any

from benchmarks.common.live.floor import ABOVE_FLOOR_STEPS, floor_steps
from benchmarks.fault_cost import step_parts
from benchmarks.report import Aim

from torchtitan_rl_ft.events.ettr import measure
from torchtitan_rl_ft.events.log import Event, Kind

DRIFT_STEPS = 0.3
"""How far the cost of a lone group's kill shifts if its two jobs differ in speed by a tenth."""


@dataclass(frozen=True)
class Kill:
    """`phase` is where it struck. `start_cpu_s` is what the replacement used until it was ready."""

    subject: str
    phase: str
    steps: range
    start_cpu_s: float


@dataclass(frozen=True)
class Ran:
    events: list[Event]
    samples: list[list[str]]  # digests, by step
    kills: list[Kill]


def step_times(events: list[Event]) -> dict[int, float]:
    """From the first commit of each step's predecessor to its own."""
    at_s = {e.step or 0: e.mono_s for e in reversed(events) if e.kind == Kind.COMMIT}
    return {step: at_s[step] - at_s[step - 1] for step in sorted(at_s)[1:]}


def extra_s(steps: range, killed: dict[int, float], calm: dict[int, float]) -> float:
    """At the speed that the machine had in the calm job."""
    around = steps.start - 1, steps.stop
    drift = sum(killed[step] for step in around) / sum(calm[step] for step in around)
    return sum(killed[step] / drift - calm[step] for step in steps)


def pass_s(events: list[Event], step: int) -> float:
    """The mean duration of the groups' passes in an undisturbed step."""
    start_s, end_s = (
        fmean(e.mono_s for e in events if (e.kind, e.phase, e.step) == (Kind.PHASE, phase, step))
        for phase in ("forward_backward", "reduce")
    )
    return end_s - start_s


def compare(killed: Ran, calm: Ran, cores: int) -> dict[str, Any]:
    times = step_times(killed.events), step_times(calm.events)
    step_s = median(times[1].values())
    kills = [
        {
            "subject": kill.subject,
            "phase": kill.phase,
            "steps": extra_s(kill.steps, *times) / step_s,
            "floor": floor_steps(kill.phase, pass_s(calm.events, kill.steps.start) / step_s),
            "start": kill.start_cpu_s / cores / step_s,
        }
        for kill in killed.kills
    ]
    pairs = zip(killed.samples, calm.samples, strict=True)
    return {
        "step_s": step_s,
        "kills": kills,
        "reported_steps": (measure(killed.events).delay_s or 0.0) / step_s,
        "different_batches": sum(a != b for a, b in pairs),
        "profile": step_parts.percents(step_parts.seconds(calm.events)),
    }


def above_floor(kills: list[dict[str, Any]]) -> Aim:
    above = [k["steps"] - k["floor"] for k in kills if k["subject"].startswith("trainer")]
    return Aim.mean(above, ABOVE_FLOOR_STEPS)


def aims(figures: dict[str, Any]) -> dict[str, Aim]:
    found = {"different_batches": Aim(figures["different_batches"], 0)}
    if restart := figures.get("restart_steps"):
        costs = [k["steps"] for k in figures["kills"] if k["subject"].startswith("trainer")]
        found["steps_above_floor"] = above_floor(figures["kills"])
        found["share_of_restart"] = Aim.mean([cost / restart for cost in costs], 0.05)
        found |= step_parts.aims(figures["profile"])
    return found
