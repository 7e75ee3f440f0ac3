"""The time that each fault costs: the table of BENCHMARKS.md, and its short form in the README."""

from __future__ import annotations

from statistics import fmean, median
from typing import NamedTuple

from benchmarks.common.live import mixed
from benchmarks.common.live.turns import KILLED, NO_MEMORY
from benchmarks.fault_cost.figures import DRIFT_STEPS
from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table, span

RESULTS = "ettr_mixed", "lone_group", "host_loss"
"""The result files that the functions of this module take, in order."""


class Row(NamedTuple):
    """A kind of fault, the seconds that each trial lost, and the job's usual step."""

    fault: str
    response: str
    costs_s: list[float]
    step_s: float


def rows(in_turn: Result, lone: Result, hosts: Result) -> list[Row]:
    """Return the faults that were measured with the job's own recovery."""
    f, recovery = in_turn.figures, hosts.figures["recovery"]
    step_s, lone_step_s = usual_step_s(in_turn), lone.figures["step_s"]

    def costs_s(act: str, role: str = "") -> list[float]:
        return [
            mixed.lost_s(window, window["recovery_steps"])
            for window in (*f["windows"], *f["preemptions"])
            if window["act"] == act and window["subject"].startswith(role)
        ]

    return [
        Row(
            "A trainer crashes",
            "The [other replica groups](docs/guide/living-with-faults.md) finish the step",
            costs_s(KILLED, "trainer"),
            step_s,
        ),
        Row(
            "The only trainer crashes",
            "It restarts from a [snapshot in host memory](docs/reference/memory-snapshots.md)",
            [kill["steps"] * lone_step_s for kill in lone.figures["kills"]],
            lone_step_s,
        ),
        Row(
            "An engine crashes",
            "Another engine [continues its responses](docs/reference/sampling.md#partial-samples)",
            costs_s(KILLED, "engine"),
            step_s,
        ),
        Row(
            "A trainer hangs",
            "The others [continue without it](docs/reference/hangs.md), and it is restarted",
            costs_s("blocks", "trainer"),
            step_s,
        ),
        Row(
            "An engine hangs",
            "Its responses move to other engines, and it is restarted",
            costs_s("blocks", "engine"),
            step_s,
        ),
        Row(
            "A trainer runs out of memory",
            "It [waits, or halves its micro-batch](docs/reference/out-of-memory.md)",
            costs_s(NO_MEMORY),
            step_s,
        ),
        Row(
            "The job is preempted",
            "It saves, and [the same command resumes it](docs/guide/preemption.md)",
            costs_s(mixed.PREEMPTED),
            step_s,
        ),
        Row(
            "A worker host is lost",
            "On Ray, [its roles start elsewhere](docs/guide/several-hosts.md)",
            [loss["stall_s"] for loss in recovery["losses"]],
            recovery["step_s"],
        ),
    ]


def in_readme(in_turn: Result, lone: Result, hosts: Result) -> list[str]:
    cells = [(row.fault, row.response, _median(row)) for row in rows(in_turn, lone, hosts)]
    steps_s = usual_step_s(in_turn), lone.figures["step_s"]
    return [
        markdown_table(("fault", "what the job does", "time lost"), cells),
        f"""Each time is the median of what single faults [added until the job had
        recovered](BENCHMARKS.md#time-lost-to-each-fault), and is uncertain by several seconds. The
        model is SmolLM2-135M, with steps of {span(steps_s, ".0f")} s. For a lost host, the time is
        the stall of a job on a tiny model.""",
    ]


def usual_step_s(in_turn: Result) -> float:
    return fmean(map(mixed.usual_s, in_turn.figures["windows"]))


def time_lost(in_turn: Result, lone: Result, hosts: Result) -> list[str]:
    cells = [
        (row.fault, _median(row), _range(row), len(row.costs_s), f"{row.step_s:.1f} s")
        for row in rows(in_turn, lone, hosts)
    ]
    kills, rewind, lone_step_s = (lone.figures[key] for key in ("kills", "replay", "step_s"))
    recovery, restart = hosts.figures["recovery"], hosts.figures["restart"]
    return [
        """When a part of a job fails, only that part restarts. The table shows how much longer the
        job then takes. Its rows come from three jobs, which the paragraphs below describe.""",
        markdown_table(("fault", "time lost: median", "range", "faults", "usual step"), cells),
        """**Crashes, hangs, lack of memory and preemption** strike a sync job on SmolLM2-135M with
        two replica groups, two engines and the default time limits. A crash is a SIGKILL, and lack
        of memory is an injected `torch.OutOfMemoryError`. A process that hangs sleeps forever in
        the middle of its work. The time lost is what the fault adds to the steps until the job is
        at full strength, at most ten, against the median of the steps around them. Those vary too,
        so each time is uncertain by several seconds, and can even be negative. The preempted job
        gets SIGTERM, saves, and is started again at once.""",
        f"""**The only trainer** is killed in different phases of a step, in a job with one replica
        group. It restored a [memory snapshot](docs/reference/memory-snapshots.md) after
        {sum(kill["restored"] is not None for kill in kills)} of {len(kills)} kills. The time lost
        is what a kill adds to two steps, against a second job on the same samples: on average
        {fmean(kill["steps"] for kill in kills) * lone_step_s:z.0f} s. If the two jobs differ
        in speed by a tenth, that shifts by {DRIFT_STEPS * lone_step_s:.0f} s. Without snapshots, a
        job rewinds to its last checkpoint: one kill after {rewind["after"]} unsaved steps costs
        {rewind["steps"] * lone_step_s:.0f} s. The snapshots take
        {fmean(lone.figures["snapshot_percent"]):.0f} % of each step here, where they share the
        engine's cores, and the first two up to {max(lone.figures["allocating_percent"]):.0f} %.""",
        f"""**A worker host** of a Ray cluster loses power while the tiny model trains. The time
        lost is the longest gap between two steps, minus a usual step. Restarting the whole job
        instead costs {span((loss["stall_s"] for loss in restart["losses"]), ".0f")} s, which
        includes {hosts.figures["detection_s"]:g} s to notice the loss, and no wait for a scheduler.
        Recovery lost {recovery["samples"]["lost"]:,} of {recovery["samples"]["accepted"]:,}
        samples. The hosts are Linux namespaces that share the cores, which slows down both a
        recovery and a restart.""",
    ]


def _median(row: Row) -> str:
    return f"{median(row.costs_s):z.0f} s" if row.costs_s else "not measured"


def _range(row: Row) -> str:
    return f"{span(row.costs_s, 'z.0f')} s" if row.costs_s else ""
