"""The figures and aims that follow from the runs, which are named PART/SIDE."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from benchmarks.learning.record import Run
from benchmarks.report import Aim

SIDES = OURS, TRL = "ours", "trl"
SPEEDUPS = {"long": 1.5, "short": 2.0, "long_small": 1.2}
"""The aim of each load, as a multiple of TRL's samples per second."""

LEARNING = CALM, KILLED = "no_faults", "kills"
KILLS = ((1, "any trainer"), (2, "any engine"))
"""The step after which each kill comes, and its victim on our side. Both precede the first
evaluation of a trained model."""


@dataclass(frozen=True)
class Throughput:
    """Over the steps after the first. Tokens are means per sample."""

    samples_per_s: float
    step_s: float
    prompt_tokens: float
    answer_tokens: float
    skipped_share: float


def throughput(run: Run | None) -> Throughput | None:
    """None unless the run has a step after its warm-up step."""
    if run is None or len(run.steps) < 2:
        return None
    warm_up, *timed = run.steps
    seconds, samples = timed[-1].at_s - warm_up.at_s, sum(step.samples for step in timed)
    return Throughput(
        samples / seconds,
        seconds / len(timed),
        sum(step.prompt_tokens for step in timed) / samples,
        sum(step.answer_tokens for step in timed) / samples,
        sum(step.skipped for step in timed) / samples,
    )


def aims(runs: Mapping[str, Run], target: float) -> dict[str, Aim]:
    found = {}
    for load, wanted in SPEEDUPS.items():
        ours, trl = (throughput(runs.get(f"{load}/{side}")) for side in SIDES)
        if ours is None or trl is None:
            continue
        times = (runs[f"{load}/{side}"].step_times() for side in (TRL, OURS))
        found[f"{load}_speedup"] = Aim.ratio(*times, wanted, at_most=False)
        if load == "long":
            least = min(side.answer_tokens / side.prompt_tokens for side in (ours, trl))
            found["long_answer_to_prompt_tokens"] = Aim(least, 1, at_most=False)
    if killed := [run for name, run in runs.items() if name.startswith(f"{KILLED}/")]:
        missed = sum(len(KILLS) - kills_before(run, target) for run in killed)
        found["kills_that_missed"] = Aim(missed, 0)
    found["problems"] = Aim(sum(len(run.problems) for run in runs.values()), 0)
    return found


def kills_before(run: Run, target: float) -> int:
    """A kill after the run has reached its target costs nothing, so it does not count."""
    reached = run.reached(target)
    return sum(reached is None or kill.at_s < reached.at_s for kill in run.kills)
