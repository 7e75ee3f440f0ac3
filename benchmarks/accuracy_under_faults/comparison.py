"""Compares the accuracy of runs with and without kills at equal steps."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from dataclasses import dataclass

from benchmarks.accuracy_under_faults.kills import ROLES
from benchmarks.learning.record import Run
from benchmarks.report import Aim

CALM, KILLED = "no_faults", "kills"


@dataclass(frozen=True)
class Point:
    """Accuracy in percent at one step, by seed. `prompt` is what one held-out prompt is worth."""

    step: int
    calm: list[float]
    killed: list[float]
    prompt: float

    @property
    def difference(self) -> float:
        return round(statistics.mean(self.killed) - statistics.mean(self.calm), 6)

    @property
    def spread(self) -> float:
        """The range of the runs without kills, so that erratic runs with kills cannot widen it.
        It is at least one prompt, the smallest difference that an evaluation can show."""
        return round(max(max(self.calm) - min(self.calm), self.prompt), 6)


def arm(runs: Mapping[str, Run], name: str) -> dict[str, Run]:
    """The runs called `name`/SEED, by seed."""
    return {key.split("/")[1]: run for key, run in runs.items() if key.startswith(f"{name}/")}


def points(runs: Mapping[str, Run], prompts: int) -> list[Point]:
    """For every step at which both runs of every seed were evaluated."""
    calm, killed = arm(runs, CALM), arm(runs, KILLED)
    seeds = [seed for seed in calm if seed in killed]
    curves = [
        {e.step: round(100 * e.accuracy, 4) for e in side[seed].evaluations}
        for side in (calm, killed)
        for seed in seeds
    ]
    steps = sorted(set.intersection(*map(set, curves))) if curves else []
    columns = {step: [curve[step] for curve in curves] for step in steps}
    n = len(seeds)
    return [Point(step, at[:n], at[n:], 100 / prompts) for step, at in columns.items()]


def aims(runs: Mapping[str, Run], prompts: int, steps: int) -> dict[str, Aim]:
    compared = points(runs, prompts)
    final = next((point for point in compared if point.step == steps), None)
    missed = sum(len(ROLES) - len(run.kills) for run in arm(runs, KILLED).values())
    found = {"final_difference_points": Aim(abs(final.difference), final.spread)} if final else {}
    return found | {
        "final_evaluation_compared": Aim(int(final is not None), 1, at_most=False),
        "steps_outside_spread": Aim(sum(abs(p.difference) > p.spread for p in compared), 0),
        "kills_that_missed": Aim(missed, 0),
        "problems": Aim(sum(len(run.problems) for run in runs.values()), 0),
    }
