"""Aims and tables from the results of the parts."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

from benchmarks.report import Aim
from benchmarks.sections.text import number
from benchmarks.soak.combinations import pairwise, plan
from benchmarks.soak.jobs import SPECS, pairs
from benchmarks.soak.verdicts import OF_COMBINATIONS, VERDICTS

Parts = dict[str, dict[str, Any]]
Table = dict[str, Any]

GROWTH = "growth"
PARTS = (*SPECS, GROWTH, *plan.NAMES)
KINDS = ("kill", "stop", "blackhole")
COLUMNS = {
    "overlapping": "overlapping",
    "missed": "not counted",
    "scalings": "scalings",
    "parkings": "parkings",
    "retry_requests": "retries on request",
    "steps": "steps",
    "steps_replayed": "steps replayed",
    "groups_too_old": "prompt groups over the age limit",
    "longest_stall_s": "longest stall (s)",
    "seconds": "time (s)",
    "seed": "seed",
    "commit": "commit",
}
MEASURES = {
    "step_ms": "step time (ms)",
    "cpu_ms": "CPU per step (ms)",
    "memory_mb": "anonymous memory (MB)",
    "descriptors": "descriptors",
    "threads": "threads",
    "disk_mb": "disk (MB)",
}


def aims(parts: Parts, *, whole: bool) -> dict[str, Aim]:
    """`whole`: also the aims that only the full soak can meet."""
    combined = [parts[name]["levels"].values() for name in plan.NAMES if name in parts]
    found = {
        text: Aim(sum(len(part["problems"].get(verdict, ())) for part in parts.values()), 0)
        for verdict, text in (VERDICTS | (OF_COMBINATIONS if combined else {})).items()
    }
    if whole or len(combined) == len(plan.NAMES):
        missing = plan.PAIRS.difference(*map(pairwise.pairs_in, combined))
        found["pairs of features that never met"] = Aim(len(missing), 0)
    marks = parts.get(GROWTH, {}).get("marks")
    if whole:
        hits = _hits(parts)
        found |= {
            "jobs with faults": Aim(len(parts.keys() & SPECS), len(SPECS), at_most=False),
            "faults that hit": Aim(hits.total(), 300, at_most=False),
            "pairs of role and fault never hit": Aim(
                sum(not hits[f"{r} {k}"] for r, k in pairs()), 0
            ),
            "steps of the long job": Aim(marks[-1]["step"] if marks else 0, 5000, at_most=False),
        }
    if marks:
        found["restarts in the long job"] = Aim(parts[GROWTH]["restarts"], 0)  # they hide growth
        found |= _growth_aims(*marks)
    return found


def _growth_aims(early: dict[str, Any], late: dict[str, Any]) -> dict[str, Aim]:
    def both(measure: str) -> list[tuple[float, float]]:
        return [(value, late[measure].get(name, 0)) for name, value in early[measure].items()]

    ((before, after),) = both("step_ms")
    error = math.hypot(*(mark.get("step_error_ms", math.inf) for mark in (early, late)))
    span = f"step {early['step']} to {late['step']}"
    return {
        f"step time ratio, {span}": Aim(after / before, 1.1, error=error / before),
        f"largest memory ratio of a role, {span}": Aim(
            max(b / a for a, b in both("memory_mb")), 1.1
        ),
        f"most descriptors added by a role, {span}": Aim(
            max(b - a for a, b in both("descriptors")), 4
        ),
    }


def _hits(parts: Parts) -> Counter[str]:
    return sum((Counter(part.get("faults", {})) for part in parts.values()), Counter())


def tables(parts: Parts) -> list[Table]:
    found = [_jobs(parts), _roles(parts), _combinations(parts), _problems(parts)]
    if parts.get(GROWTH, {}).get("marks"):
        found.append(_growth(parts[GROWTH]))
    return [table for table in found if table["rows"]]


def _jobs(parts: Parts) -> Table:
    return {
        "title": "Jobs by mode and replica groups, with default restart budgets. A fault is not "
        "counted if it found no running target or, as a black hole, held back no traffic. It "
        "overlaps if it began before the first commit after an earlier one.",
        "head": ["job", "faults", *COLUMNS.values()],
        "rows": [
            [name, sum(part["faults"].values()), *(part[column] for column in COLUMNS)]
            for name in SPECS
            if (part := parts.get(name))
        ],
    }


def _roles(parts: Parts) -> Table:
    hits = _hits(parts)
    roles = sorted({pair.split()[0] for pair in hits})
    return {
        "title": "Faults by role. Stops and black holes are lifted after 0.5 to 15 s. Black holes "
        "are injected in front of engines, serving and rollout only. A killed supervisor ends its "
        "job by design; the job is then resubmitted.",
        "head": ["role", *KINDS],
        "rows": [[role, *(hits[f"{role} {kind}"] for kind in KINDS)] for role in roles],
    }


def _combinations(parts: Parts) -> Table:
    return {
        "title": "Features in combination. The distance from a twin is that of their weights, as a "
        "share of the update.",
        "head": ["job", "features and faults", "from its twin", "time (s)", "seed", "commit"],
        "rows": [
            [
                name,
                ", ".join(part["levels"].values()),
                "" if part.get("from_twin") is None else f"{part['from_twin']:.2g}",
                *(part[column] for column in ("seconds", "seed", "commit")),
            ]
            for name in plan.NAMES
            if (part := parts.get(name))
        ],
    }


def _problems(parts: Parts) -> Table:
    return {
        "title": "Problems.",
        "head": ["job", "verdict", "count", "first"],
        "rows": [
            [name, (VERDICTS | OF_COMBINATIONS)[verdict], len(lines), lines[0].splitlines()[0]]
            for name, part in parts.items()
            for verdict, lines in part["problems"].items()
            if lines
        ],
    }


def _growth(part: dict[str, Any]) -> Table:
    early, late = part["marks"]
    thousands = (late["step"] - early["step"]) / 1000
    rows = []
    for measure, text in MEASURES.items():
        for name, after in late[measure].items():
            before = early[measure].get(name, 0)
            values = (before, after, after - before, (after - before) / thousands)
            if max(before, after) >= 0.1:
                rows.append([text, name, *(number(round(v, 2)) for v in values)])
    return {
        "title": "Growth of an async job without faults: 2 groups, 1 engine, 4 samples a step "
        f"(commit {part['commit']}). A role includes its child processes.",
        "head": [
            "measure",
            "of",
            f"step {early['step']}",
            f"step {late['step']}",
            "growth",
            "per 1,000 steps",
        ],
        "rows": rows,
    }
