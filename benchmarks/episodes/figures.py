"""The figures and aims that follow from the runs: repeats/RECOVERY, speed/SIDE and
learning/SEED."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence

from benchmarks.common.learning.record import Repeat, Run
from benchmarks.episodes.work import ROLES
from benchmarks.report import Aim
from benchmarks.versus_trl.figures import SIDES

VICTIMS = ("any trainer", "any engine", "environment", "rollout")
KINDS = ("tokens", "tool_time")
UNTRAINED, CORRECT = "untrained", "correct"


def part(runs: Mapping[str, Run], name: str) -> dict[str, Run]:
    return {k.partition("/")[2]: run for k, run in runs.items() if k.startswith(f"{name}/")}


def by_role(run: Run) -> dict[str, list[Repeat]]:
    return {r.role: [o for o in run.repeats if o.role == r.role] for r in run.repeats}


def percents(kills: Sequence[Repeat], kind: str, what: str = "repeated") -> tuple[float, ...]:
    """Of the work in flight, for each kill."""
    losses = (getattr(kill, kind) for kill in kills)
    return tuple(100 * getattr(loss, what) / loss.in_flight for loss in losses)


def per_episode(run: Run, field: str) -> float:
    return statistics.fmean(getattr(step, field) or 0 for step in run.steps[1:])


def aims(runs: Mapping[str, Run]) -> dict[str, Aim]:
    problems = Aim(sum(len(run.problems) for run in runs.values()), 0)
    return _repeats(runs) | _speed(runs) | _learning(runs) | {"problems": problems}


def _repeats(runs: Mapping[str, Run]) -> dict[str, Aim]:
    kills = by_role(runs["repeats/resume"]) if "repeats/resume" in runs else {}
    return {
        f"{role}_repeats_{kind}_percent": Aim.mean(trials, 5)
        for role in ROLES
        for kind in KINDS
        if (trials := percents(kills.get(role, ()), kind))
    }


def _speed(runs: Mapping[str, Run]) -> dict[str, Aim]:
    sides = {side: run for side, run in part(runs, "speed").items() if run.step_times()}
    if len(sides) < len(SIDES):
        return {}
    ours, trl = (sides[side].step_times() for side in SIDES)
    calls = min(per_episode(run, "calls") for run in sides.values())
    return {
        "speedup": Aim.ratio(trl, ours, 1.5, at_most=False),
        "calls_per_episode": Aim(calls, 0.5, at_most=False),
    }


def _learning(runs: Mapping[str, Run]) -> dict[str, Aim]:
    """Every seed must meet the aims. A run without a score misses them."""
    if not (seeds := part(runs, "learning").values()):
        return {}
    worst = min(run.scores.get(CORRECT, 0) for run in seeds)
    return {
        "accuracy_percent": Aim(worst, 85, at_most=False),
        "gain_points": Aim(worst - runs[UNTRAINED].scores.get(CORRECT, worst), 40, at_most=False),
        "kills_that_missed": Aim(sum(len(VICTIMS) - len(run.kills) for run in seeds), 0),
    }
