"""Judges the pairs of runs with and without kills."""

from __future__ import annotations

from collections.abc import Mapping

from benchmarks.accuracy_under_faults.kills import ROLES
from benchmarks.common.learning.record import Run
from benchmarks.report import Aim

CALM, KILLED = "no_faults", "kills"

WEIGHT_LIMIT = 1e-4


def arm(runs: Mapping[str, Run], name: str) -> dict[str, Run]:
    """The runs called `name`/SEED, by seed."""
    return {key.split("/")[1]: run for key, run in runs.items() if key.startswith(f"{name}/")}


def aims(runs: Mapping[str, Run]) -> dict[str, Aim]:
    killed = arm(runs, KILLED)
    compared = [run.difference for run in killed.values() if run.difference]
    return {
        "pairs_compared": Aim(len(compared), len(killed | arm(runs, CALM)), at_most=False),
        "different_samples": Aim(sum(d.different_samples for d in compared), 0),
        "weight_difference": Aim(max((d.weights for d in compared), default=0.0), WEIGHT_LIMIT),
        "kills_that_missed": Aim(sum(len(ROLES) - len(run.kills) for run in killed.values()), 0),
        "problems": Aim(sum(len(run.problems) for run in runs.values()), 0),
    }
