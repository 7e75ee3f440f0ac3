"""Saved arms as table rows, and the aims."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks.common.live.arms import Arm
from benchmarks.common.live.floor import ABOVE_FLOOR_STEPS, floor_steps
from benchmarks.common.live.trace import WINDOW_STEPS
from benchmarks.report import Aim, margin

OURS, SPARE = "role_isolated/trainers/default", "role_isolated/trainers/spare"
RESTART = "full_restart/trainers"
KEPT_PERCENT = 96.0

Saved = dict[str, Any]


@dataclass(frozen=True)
class Row:
    """One arm of a load, as means over its seeds. Shares are of the fault-free arm with the same
    seed, and leave out the first start-up unless their name says otherwise."""

    load: str
    name: str
    label: str
    seeds: list[int]
    steps: int
    faults: int
    step_s: float
    wall_s: float
    samples_per_s: float
    kept: float  # the share of trained samples per second
    kept_per_slot: float  # the same per held slot, standbys included
    kept_per_slot_by_seed: list[float]
    kept_per_slot_with_startup: float
    kept_within_run: float | None  # the job's own estimate, from its undisturbed steps
    strict: float  # ETTR, with standbys counted
    strict_by_seed: list[float]
    paper: float
    recovery_s: dict[str, float]
    recovery_by_seed_s: dict[str, list[float]]
    samples_lost: int
    samples_too_old: int


def rows(arms: Sequence[Saved]) -> list[Row]:
    """In the order of the arms. An arm without the fault-free arm of its seed is left out."""
    calm = {(a["load"], a["seed"]): a for a in arms if a["strategy"] == "no_fault"}
    groups: dict[tuple[str, str], list[tuple[Saved, Saved]]] = {}
    for arm in arms:
        if (reference := calm.get((arm["load"], arm["seed"]))) is not None:
            groups.setdefault((arm["load"], Arm.of(arm).name), []).append((arm, reference))
    return [_row(pairs) for pairs in groups.values()]


def _row(pairs: Sequence[tuple[Saved, Saved]]) -> Row:
    each = [saved for saved, _ in pairs]
    arm = Arm.of(each[0])
    working = Arm.of(pairs[0][1]).held_slots / arm.held_slots
    kept = [_rate(a) / _rate(calm) for a, calm in pairs]
    with_startup = [_rate(a, startup=True) / _rate(calm, startup=True) for a, calm in pairs]
    estimates = [k for a in each if (k := a.get("throughput_kept")) is not None]
    roles = dict.fromkeys(role for a in each for role in a["recovery_s"])
    recoveries = {r: [a["recovery_s"][r] for a in each if r in a["recovery_s"]] for r in roles}
    return Row(
        load=arm.load,
        name=arm.name,
        label=arm.label,
        seeds=[a["seed"] for a in each],
        steps=arm.steps,
        faults=sum(len(a["trace"]) for a in each),
        step_s=_mean(each, lambda a: a["step_s"] or 0.0),
        wall_s=_mean(each, lambda a: a["wall_s"]),
        samples_per_s=_mean(each, _rate),
        kept=statistics.fmean(kept),
        kept_per_slot=working * statistics.fmean(kept),
        kept_per_slot_by_seed=[working * k for k in kept],
        kept_per_slot_with_startup=working * statistics.fmean(with_startup),
        kept_within_run=statistics.fmean(estimates) if len(estimates) == len(each) else None,
        strict=working * _mean(each, lambda a: a["ettr"]["strict"]),
        strict_by_seed=[working * a["ettr"]["strict"] for a in each],
        paper=working * _mean(each, lambda a: a["ettr"]["paper"]),
        recovery_s={role: statistics.median(times) for role, times in recoveries.items()},
        recovery_by_seed_s=recoveries,
        samples_lost=sum(a["samples"]["lost"] for a in each),
        samples_too_old=sum(a["samples"]["too_old"] for a in each),
    )


def _rate(saved: Saved, *, startup: bool = False) -> float:
    """Trained samples per second."""
    return saved["samples"]["trained"] / (saved["wall_s"] - (0 if startup else saved["startup_s"]))


def _mean(each: Sequence[Saved], value: Callable[[Saved], float]) -> float:
    return statistics.fmean(value(a) for a in each)


def percent(share: float | None) -> str:
    return "-" if share is None else f"{100 * share:.1f}"


HEAD = (
    *("load", "arm", "faults", "step s", "wall s", "samples/s", "kept %", "per slot %", "by seed"),
    *("with start-up %", "within run %", "strict", "paper", "recovery s", "lost", "too old"),
)


def cells(row: Row) -> tuple[str, ...]:
    """The cells of a row, matching `HEAD`."""
    return (
        row.load,
        row.label,
        str(row.faults),
        f"{row.step_s:.2f}",
        f"{row.wall_s:.1f}",
        f"{row.samples_per_s:.2f}",
        percent(row.kept),
        percent(row.kept_per_slot),
        " ".join(map(percent, row.kept_per_slot_by_seed)),
        percent(row.kept_per_slot_with_startup),
        percent(row.kept_within_run),
        f"{row.strict:.3f}",
        f"{row.paper:.3f}",
        ", ".join(f"{role} {s:.2f}" for role, s in row.recovery_s.items()) or "-",
        str(row.samples_lost),
        str(row.samples_too_old),
    )


def main_rows(found: Sequence[Row]) -> dict[str, Row]:
    """By name, the rows that the headline is about: of the pretrained load, or else the first."""
    main = min((r.load for r in found), key=lambda load: load != "pretrained", default=None)
    return {r.name: r for r in found if r.load == main}


def restarts(found: Iterable[Row]) -> list[Row]:
    """The rows that restart the job after a trainer fault."""
    return [r for r in found if r.name.startswith(RESTART)]


def usual_step_s(kill: Saved) -> float:
    """The mean of the undisturbed steps around a kill of the series. A linear drift cancels."""
    return (kill["steps_s"][0] + kill["steps_s"][-1]) / 2


def steps_lost(kill: Saved) -> float:
    return sum(step_s / usual_step_s(kill) - 1 for step_s in kill["steps_s"][1:-1])


def floor_of(kill: Saved) -> float:
    before_s, *_, after_s = kill["survivor_s"]["forward_backward"]
    return floor_steps(kill["phase"], (before_s + after_s) / 2 / usual_step_s(kill))


def kept_percent(kills: Sequence[Saved]) -> Aim:
    """With one such kill in every ten steps. The error is propagated to first order."""
    windows = [WINDOW_STEPS + steps_lost(kill) for kill in kills]
    return Aim.ratio([100 * WINDOW_STEPS] * 2, windows, KEPT_PERCENT, at_most=False)


def aims(found: Sequence[Row], kills: Sequence[Saved] = ()) -> dict[str, Aim]:
    """The aims that these rows and the series of kills can check."""
    wanted = _spare_aims([r for r in found if r.load == "short"])
    if kills:
        wanted["throughput_kept_percent"] = kept_percent(kills)
        if above := [steps_lost(kill) - floor_of(kill) for kill in kills if "phase" in kill]:
            wanted["steps_above_floor"] = Aim.mean(above, ABOVE_FLOOR_STEPS)
    elif (ours := main_rows(found).get(OURS)) is not None:
        kept = [100 * share for share in ours.kept_per_slot_by_seed]
        wanted["throughput_kept_percent"] = Aim.mean(kept, KEPT_PERCENT, at_most=False)
    if isolated := [r for r in found if r.name.startswith("role_isolated")]:
        wanted["samples_lost"] = Aim(float(sum(r.samples_lost for r in isolated)), 0.0)
    return wanted


def _spare_aims(short: Sequence[Row]) -> dict[str, Aim]:
    """A warm spare against the better job restart, on the load that mirrors RobustRL's setting."""
    spare, baselines = next((r for r in short if r.name == SPARE), None), restarts(short)
    if spare is None or not baselines:
        return {}
    best = max(baselines, key=lambda b: b.strict)
    gain = 100 * (spare.strict - best.strict)
    error = 100 * math.hypot(margin(spare.strict_by_seed), margin(best.strict_by_seed))
    wanted = {"strict_points_above_full_restart": Aim(gain, 20.0, at_most=False, error=error)}
    restart_s = [b.recovery_by_seed_s["job"] for b in baselines if "job" in b.recovery_s]
    if restart_s and (ours_s := spare.recovery_by_seed_s.get("trainer")):
        fastest_s = min(restart_s, key=statistics.fmean)
        wanted["recovery_to_full_restart"] = Aim.ratio(ours_s, fastest_s, 0.2)
    return wanted


def unmeasured(found: Sequence[Row]) -> list[str]:
    """What the headline comparison still lacks."""
    main = main_rows(found)
    compared = {OURS: main.get(OURS), RESTART: next(iter(restarts(main.values())), None)}
    return [
        name if row is None else f"recovery of {name}"
        for name, row in compared.items()
        if row is None or not row.recovery_s
    ]
