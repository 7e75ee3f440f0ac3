"""The tables that the benchmark prints, and that BENCHMARKS.md shows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean

from benchmarks.common.learning.record import Run
from benchmarks.episodes import figures
from benchmarks.episodes.figures import KINDS, UNTRAINED, part
from benchmarks.sections.text import markdown_table, span
from benchmarks.versus_trl.figures import throughput
from benchmarks.versus_trl.tables import NAMES

Row = dict[str, object]


def tables(runs: Mapping[str, Run]) -> dict[str, str]:
    """Return a Markdown table for each part that was measured."""
    parts = {"repeats": _repeats(runs), "speed": _speed(runs), "learning": _learning(runs)}
    return {
        name: markdown_table(list(rows[0]), [list(row.values()) for row in rows])
        for name, found in parts.items()
        if (rows := list(found))
    }


def _mean_and_range(values: Sequence[float]) -> str:
    mean, extremes = f"{fmean(values):.1f}", span(values, ".1f")
    return mean if mean == extremes else f"{mean} ({extremes})"


def _repeats(runs: Mapping[str, Run]) -> Iterator[Row]:
    for recovery, run in part(runs, "repeats").items():
        for role, kills in figures.by_role(run).items():
            restart = (f"{fmean(figures.percents(kills, kind, 'restart')):.0f}" for kind in KINDS)
            yield {
                "recovery": recovery,
                "killed": role,
                "trials": len(kills),
                "episodes affected": span((kill.episodes for kill in kills), "d"),
                "tokens repeated, %": _mean_and_range(figures.percents(kills, "tokens")),
                "tool time repeated, %": _mean_and_range(figures.percents(kills, "tool_time")),
                "if those restarted, %": " and ".join(restart),
            }


def _speed(runs: Mapping[str, Run]) -> Iterator[Row]:
    for side, run in part(runs, "speed").items():
        if timed := throughput(run):
            yield {
                "trainer": NAMES[side],
                "steps x episodes": f"{len(run.steps) - 1} x {run.steps[-1].samples}",
                "episodes/s": f"{timed.samples_per_s:.2f}",
                "step, s": _mean_and_range(run.step_times()),
                "sampled tokens": f"{timed.answer_tokens:.0f}",
                "calls": f"{figures.per_episode(run, 'calls'):.2f}",
                "reward": f"{figures.per_episode(run, 'reward'):.2f}",
                "skipped": f"{100 * timed.skipped_share:.0f} %",
                "peak GB": f"{run.peak_gb:.1f}",
            }


def _learning(runs: Mapping[str, Run]) -> Iterator[Row]:
    models = {name: run for name, run in runs.items() if name.startswith((UNTRAINED, "learning/"))}
    scores = dict.fromkeys(score for run in models.values() for score in run.scores)
    for name, run in models.items():
        yield {
            "model": name.replace("learning/", "seed "),
            "steps": len(run.steps),
            "seconds": f"{run.steps[-1].at_s:.0f}" if run.steps else "",
            "kills": len(run.kills),
            **{s: f"{run.scores[s]:.0f} %" if s in run.scores else "not scored" for s in scores},
        }
