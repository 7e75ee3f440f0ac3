"""The tables that the benchmark prints."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean

from benchmarks.common.learning.record import Run
from benchmarks.sections.text import markdown_table
from benchmarks.versus_trl import figures
from benchmarks.versus_trl.figures import LEARNING, OURS, SIDES, SPEEDUPS, STOCK, TRL

NAMES = {OURS: "this project", TRL: "TRL"}


def speed_table(runs: Mapping[str, Run]) -> str:
    head = ("load", "trainer", "samples/s", "step, s", "prompt tokens", "answer tokens")
    rows = [
        (
            *(load, NAMES[side], f"{t.samples_per_s:.2f}", f"{fmean(run.step_times()):.1f}"),
            *(f"{t.prompt_tokens:.0f}", f"{t.answer_tokens:.0f}", f"{100 * t.skipped_share:.0f} %"),
            *(f"{figures.start_s(run):.0f}", f"{run.peak_gb:.1f}"),
        )
        for load in (*SPEEDUPS, STOCK)
        for side in SIDES
        if (run := runs.get(f"{load}/{side}")) and (t := figures.throughput(run))
    ]
    return markdown_table((*head, "skipped", "start, s", "peak GB"), rows)


def time_table(runs: Mapping[str, Run], target: float) -> str:
    rows = [
        (NAMES[side], figures.kills_before(run, target), *_time(run, target), f"{run.peak_gb:.1f}")
        for part in LEARNING
        for side in SIDES
        if (run := runs.get(f"{part}/{side}"))
    ]
    head = ("trainer", "kills", f"seconds to {100 * target:.0f} %", "step", "accuracy", "peak GB")
    return markdown_table(head, rows)


def _time(run: Run, target: float) -> tuple[str, str, str]:
    if not run.evaluations:
        return "not evaluated", "", ""
    reached = run.reached(target)
    at = reached or run.evaluations[-1]
    seconds = f"{at.at_s:.0f}" if reached else f"not reached in {at.at_s:.0f}"
    return seconds, str(at.step), f"{100 * at.accuracy:.0f} %"
