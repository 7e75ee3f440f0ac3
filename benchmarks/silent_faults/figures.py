"""The tables and aims that follow from the parts' results. Pure."""

from __future__ import annotations

from statistics import fmean
from typing import Any

from benchmarks.report import Aim, margin
from benchmarks.sections.text import markdown_table, span
from benchmarks.silent_faults.cases import LADDERS, named

Parts = dict[str, dict[str, Any]]


def all_cases(parts: Parts) -> list[dict[str, Any]]:
    return [row for part in parts.values() for row in part.get("cases", [])]


def fault_table(parts: Parts) -> str:
    table = []
    for ladder in LADDERS:
        if not (rows := [row for row in all_cases(parts) if row["fault"] == ladder.name]):
            continue
        gross, steps = [r for r in rows if r["gross"]], [r["steps"] for r in rows if named(r)]
        cells = [f"{ladder.strengths[0]:g}"]
        cells += [_smallest([r for r in rows if r["permanent"] == p]) for p in (False, True)]
        cells = cells if "{x}" in ladder.action else [""] * 3
        share = f"{sum(map(named, gross))} of {len(gross)}"
        table.append((ladder.name, share, *cells, span(steps, "d") if steps else ""))
    head = (
        "gross cases found",
        "gross strength",
        "weakest found, one-time",
        "weakest found, permanent",
        "commits until found",
    )
    return markdown_table(("fault", *head), table)


def _smallest(rows: list[dict[str, Any]]) -> str:
    """A strength counts as found if all its cases were, and those of all greater strengths."""
    missed = max((row["strength"] for row in rows if not named(row)), default=-1)
    found = [row["strength"] for row in rows if row["strength"] > missed]
    words = [f"{min(found):g}"] if found else []
    return ", ".join(words + [f"not {missed:g}"] * (missed >= 0))


def healthy_table(parts: Parts) -> str:
    rows = [
        (p["description"], p["steps"], len(p["false_verdicts"]), p["suspicions"])
        + ("{:.2f} to {:.2f}".format(*p["reward"]),)
        for p in parts.values()
        if "false_verdicts" in p
    ]
    head = "healthy job", "steps", "false verdicts", "repeated steps", "reward"
    return markdown_table(head, rows)


def cost(steps: list[dict[str, float]]) -> Aim:
    """The checks' percentage of all steps' time."""
    pairs = [(sum(step.values()) - step["step"], step["step"]) for step in steps]
    checks_s, step_s = map(fmean, zip(*pairs, strict=True))
    share = checks_s / step_s
    return Aim(100 * share, 1, error=100 * margin([c - share * s for c, s in pairs]) / step_s)


def aims(parts: Parts, *, complete: bool) -> dict[str, Aim]:
    """Only a `complete` run has enough healthy steps."""
    found = {"problems": Aim(sum(len(part["problems"]) for part in parts.values()), 0)}
    if rows := all_cases(parts):
        found |= {
            "cases_not_injected": Aim(sum(not row["struck"] for row in rows), 0),
            "gross_cases_not_named": Aim(sum(row["gross"] and not named(row) for row in rows), 0),
            "cases_blaming_a_healthy_part": Aim(sum(bool(row["blamed"]) for row in rows), 0),
            "cases_ending_degraded": Aim(sum(not row["whole"] for row in rows), 0),
        }
    if equal := [part["equal"] for part in parts.values() if "equal" in part]:
        found["exports_that_differ"] = Aim(equal.count(False), 0)
    if healthy := [part for part in parts.values() if "false_verdicts" in part]:
        found["false_verdicts"] = Aim(sum(len(part["false_verdicts"]) for part in healthy), 0)
    if complete:
        found["healthy_steps"] = Aim(sum(part["steps"] for part in healthy), 2000, at_most=False)
    if steps := parts.get("smollm2", {}).get("cost"):
        found["checks_percent"] = cost(steps)
    return found
