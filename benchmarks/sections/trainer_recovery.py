"""The section on the time to replace a trainer group."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import count

REPLACEMENTS = {
    "spare": "with a warm standby",
    "from_rollout": "with a standby in an engine's slot",
    "inprocess": "with an in-process restart after a failed step",
    "forked": "with a fork of the pre-imported process, the default",
    "cold": "with a new process that imports everything",
    "job_kept": "with a job restart that keeps the engines",
    "job": "with a full job restart",
}


def trainer_recovery(r: Result) -> list[str]:
    medians, seconds = r.figures["medians_s"], r.figures["seconds"]
    times = "; ".join(
        f"{medians[a]:.1f} s {how} ({count(len(seconds[a]), 'fault')})"
        for a, how in REPLACEMENTS.items()
        if a in medians
    )
    return [
        f"""Median time from killing one of two groups to its replacement's first commit, without
        restart back-off: {times}. A restarted job is timed until any group commits."""
    ]
