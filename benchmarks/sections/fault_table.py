"""The README's table: each common fault, what the job does, and what that cost."""

from __future__ import annotations

from collections.abc import Callable
from statistics import fmean
from typing import NamedTuple

from benchmarks.common.live import mixed
from benchmarks.common.live.turns import KILLED, NO_MEMORY
from benchmarks.sections.result import Result
from benchmarks.sections.text import span

HEAD = "fault", "what the job does", "time lost"


class Row(NamedTuple):
    fault: str
    response: str
    result: str
    """The name of the result file."""
    costs_s: Callable[[Result], list[float]]


def _in_turn(act: str, role: str = "") -> Callable[[Result], list[float]]:
    return lambda r: [
        mixed.lost_s(r.figures, window, mixed.FAULT_STEPS)
        for window in (*r.figures["windows"], *r.figures.get("preemptions", ()))
        if window["act"] == act and window["subject"].startswith(role)
    ]


ROWS = (
    Row(
        "A trainer crashes",
        "The [other replica groups](docs/guide/living-with-faults.md) finish the step",
        "ettr_mixed",
        _in_turn(KILLED, "trainer"),
    ),
    Row(
        "The only trainer crashes",
        "It restarts from a [snapshot in host memory](docs/reference/memory-snapshots.md)",
        "lone_group",
        lambda r: [kill["steps"] * r.figures["step_s"] for kill in r.figures["kills"]],
    ),
    Row(
        "An engine crashes",
        "Another engine [continues its responses](docs/reference/sampling.md#partial-samples)",
        "ettr_mixed",
        _in_turn(KILLED, "engine"),
    ),
    Row(
        "A trainer or engine hangs",
        "The job [finds and restarts it](docs/reference/hangs.md)",
        "ettr_mixed",
        _in_turn("blocks"),
    ),
    Row(
        "A trainer runs out of memory",
        "It [waits, or halves its micro-batch](docs/reference/out-of-memory.md)",
        "ettr_mixed",
        _in_turn(NO_MEMORY),
    ),
    Row(
        "The job is preempted",
        "It saves, and [the same command resumes it](docs/guide/preemption.md)",
        "ettr_mixed",
        _in_turn(mixed.PREEMPTED),
    ),
    Row(
        "A worker host is lost",
        "On Ray, [its roles start elsewhere](docs/guide/several-hosts.md)",
        "host_loss",
        lambda r: [loss["stall_s"] for loss in r.figures["recovery"]["losses"]],
    ),
)


def cells(row: Row, r: Result) -> tuple[str, str, str]:
    if not (costs_s := row.costs_s(r)):
        return row.fault, row.response, "not measured"
    return row.fault, row.response, f"[{span(costs_s, 'z.0f')} s](BENCHMARKS.md#{row.result})"


def setting(in_turn: Result, lone: Result) -> str:
    steps_s = fmean(mixed.reference_s(in_turn.figures)), lone.figures["step_s"]
    worst_s = max(mixed.lost_s(in_turn.figures, window) for window in in_turn.figures["windows"])
    return f"""Each time is what a single fault added to the next two or three steps, and is
        uncertain by several seconds. Over ten steps, a crash, a hang or lack of memory cost up to
        {worst_s:.0f} s, which includes any checkpoint or lasting slowdown.
        The model is SmolLM2-135M, with steps of {span(steps_s, ".0f")} s. For a
        lost host, the time is the stall of a job on a tiny model."""
