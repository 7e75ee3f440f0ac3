"""The cases of a load, and their aims."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from benchmarks.report import Aim

MEASURED = ("0.6B", "1.7B")
FAULTS = ("kill-trainer", "kill-engine", "hang-trainer", "hang-engine")
RESTART, SGLANG = "restart", "sglang"
CASES = (*FAULTS, RESTART, SGLANG)

KILL_S, HANG_MORE_S, START_RATIO = {"trainer": 10.0, "engine": 15.0}, 15.0, 1.25

Part = dict[str, Any]
"""The result of one case of a load, which a result file names LOAD/CASE. Unless it has `problems`,
a fault has `added_s` and its `parts_s`, a restart `added_s` and `start_s`, and SGLang `start_s`."""


def aims(parts: Mapping[str, Part]) -> dict[str, Aim]:
    """Each case is a single trial."""
    found = {"problems": Aim(sum(len(part["problems"]) for part in parts.values()), 0)}
    for load in MEASURED:
        own = {case: parts.get(f"{load}/{case}") for case in CASES}
        sound = {case: part for case, part in own.items() if part and not part["problems"]}
        values: dict[str, tuple[float, float]] = {}
        for role, limit_s in KILL_S.items():
            kill, hang = sound.get(f"kill-{role}"), sound.get(f"hang-{role}")
            if kill:
                values[f"killed_{role}_s"] = kill["added_s"], limit_s
            if kill and kill["has_peer"]:
                values[f"killed_{role}_steps"] = kill["added_s"] / kill["step_s"], 1.0
            if kill and hang:
                values[f"hung_{role}_more_s"] = hang["added_s"] - kill["added_s"], HANG_MORE_S
        if {RESTART, SGLANG} <= sound.keys():
            ratio = sound[RESTART]["start_s"] / sound[SGLANG]["start_s"]
            values["second_start_over_sglang"] = ratio, START_RATIO
        found |= {f"{name} {load}": Aim(*pair, error=math.inf) for name, pair in values.items()}
    return found


def line(name: str, part: Part) -> str:
    """Summarize a part for the terminal."""
    if part["problems"]:
        return f"{name} FAILED: {'; '.join(part['problems'])}"
    if "added_s" not in part:
        return f"{name}: starts in {part['start_s']:.1f} s"
    if "parts_s" in part:
        details = ", ".join(f"{name} {s:.1f}" for name, s in part["parts_s"].items())
    else:
        details = f"step 1 after {part['start_s']:.1f} s, at first {part['first_start_s']:.1f} s"
    return f"{name}: adds {part['added_s']:.1f} s to a step of {part['step_s']:.1f} s ({details})"
