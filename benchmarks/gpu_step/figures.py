"""Compares the sides of each load."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean
from typing import Any

from benchmarks.common import step_parts
from benchmarks.gpu_step.loads import MEASURED
from benchmarks.report import Aim

OURS, PLAIN, LIGER = SIDES = "ours", "plain", "liger"
GENERATE, PASSES, UPDATE = "generate", "forward and backward", "optimizer"
"""The phases that the sides have in common. Our optimizer's phase includes the step's checks."""

STEP, TRAINER, MFU, GENERATION, OVERHEAD = (
    *("step_speedup", "trainer_speedup_over_liger", "mfu_percent"),
    *("generation_rate_over_plain", "overhead_percent"),
)

Part = dict[str, Any]
"""The result of one side of a load. Unless it has `problems`, it has `phases_s` and
`response_tokens`, with a value for each timed step. A result file names it LOAD/SIDE."""


def sound_sides(parts: Mapping[str, Part], load: str) -> dict[str, Part]:
    """Return the parts of a load that ran without a problem, by side."""
    found = {side: parts.get(f"{load}/{side}") for side in SIDES}
    return {side: part for side, part in found.items() if part and not part["problems"]}


def seconds(part: Part, *phases: str) -> list[float]:
    """Return each step's time in `phases`, or in all of them."""
    return step_parts.total(part["phases_s"], phases or part["phases_s"])


def rates(part: Part, *phases: str) -> list[float]:
    """Return each step's response tokens for each second of `phases`, or of the whole step. Rates
    compare sides whose responses differ in length."""
    return [n / s for n, s in zip(part["response_tokens"], seconds(part, *phases), strict=True)]


def compare(sides: Mapping[str, Part]) -> dict[str, Aim]:
    """Return the figures of a load that these sides allow."""
    if not (ours := sides.get(OURS)):
        return {}
    found = {}
    for name, side, phases, aim in (
        (STEP, PLAIN, (), 2.0),
        (TRAINER, LIGER, (PASSES, UPDATE), 1.0),
        (GENERATION, PLAIN, (GENERATE,), 0.95),
    ):
        if side in sides:
            both = rates(ours, *phases), rates(sides[side], *phases)
            found[name] = Aim.ratio(*both, aim, at_most=False)
    if mfu := ours["metrics"].get("perf/mfu_percent"):
        found[MFU] = Aim.mean(mfu, 40.0, at_most=False)
    rest = ours["phases_s"].keys() - {GENERATE, PASSES}
    found[OVERHEAD] = Aim.mean(step_parts.total(step_parts.percents(ours["phases_s"]), rest), 5.0)
    return found


def aims(parts: Mapping[str, Part]) -> dict[str, Aim]:
    found = {"problems": Aim(sum(len(part["problems"]) for part in parts.values()), 0)}
    for load in MEASURED:
        for name, aim in compare(sound_sides(parts, load)).items():
            if name != MFU or load == "1.7B":
                found[f"{name} {load}"] = aim
    return found


def line(name: str, part: Part) -> str:
    """Summarize a part for the terminal."""
    if part["problems"]:
        return f"{name} FAILED: {'; '.join(part['problems'])}"
    phases = ", ".join(f"{phase} {fmean(s):.2f}" for phase, s in part["phases_s"].items())
    tokens = fmean(part["response_tokens"])
    return f"{name}: {fmean(seconds(part)):.2f} s for {tokens:,.0f} response tokens ({phases})"
