"""The section on the time to replace a trainer group."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table, mean_of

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
    rows = [
        (how, len(seconds), mean_of(seconds, ".2f"))
        for arm, how in REPLACEMENTS.items()
        if (seconds := r.figures["seconds"].get(arm))
    ]
    return [
        """One of two groups is killed. The time runs until its replacement's first commit, without
        restart back-off. A restarted job is timed until any group commits. The aims are ratios of
        these times: `spare` is the warm standby, `cold` the new process, and `job` the full
        restart.""",
        "\n".join(markdown_table(("recovery", "faults", "seconds"), rows)),
    ]
