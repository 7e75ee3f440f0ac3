"""Held-out accuracy over wall time, with the kills marked."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter

from benchmarks.accuracy_under_faults.comparison import CALM, KILLED, arm
from benchmarks.common.learning.record import Run

LINES = {CALM: ("without faults", "#7f8c99"), KILLED: ("every role killed once", "#1f5f8b")}
KILL_COLOUR = "#d1342b"


def save(runs: Mapping[str, Run], path: Path) -> None:
    """One line for each run. A kill is drawn on its run's line. Raises OSError."""
    figure = Figure(figsize=(8, 3.6), layout="constrained")
    axis = figure.subplots()
    for name, (label, colour) in LINES.items():
        for run in arm(runs, name).values():
            if not run.evaluations:
                continue
            times = [e.at_s for e in run.evaluations]
            values = [e.accuracy for e in run.evaluations]
            axis.plot(times, values, "o-", color=colour, markersize=4, linewidth=1.6, label=label)
            if kills := [kill.at_s for kill in run.kills]:
                heights = np.interp(kills, times, values)
                axis.scatter(kills, heights, 36, KILL_COLOUR, marker="x", zorder=3, label="SIGKILL")
    handles, labels = axis.get_legend_handles_labels()
    legend = dict(zip(labels, handles, strict=True))
    axis.legend(legend.values(), legend.keys(), loc="lower right", frameon=False)
    axis.set(xlim=(0, None), ylim=(0, 1.04))
    axis.set(xlabel="seconds since launch", ylabel="held-out accuracy")
    axis.set_title("SmolLM2-135M learns while its processes are killed (one line per seed)")
    axis.yaxis.set_major_formatter(PercentFormatter(1))
    axis.spines[["top", "right"]].set_visible(False)
    axis.grid(axis="y", color="#e6e6e6")
    figure.savefig(path, dpi=110)
