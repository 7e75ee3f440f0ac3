"""The section on the effective training time of real jobs."""

from __future__ import annotations

from benchmarks.live import tables as live
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table


def _short_load(r: Result) -> dict[str, live.Row]:
    return {row.name: row for row in live.rows(r.data["arms"]) if row.load == "short"}


def ettr_live_headline(r: Result) -> str:
    rows = _short_load(r)
    restart = max(rows[name].strict for name in live.BASELINES if name in rows)
    return f"""with a trainer killed every ten steps and a warm standby,
        {100 * rows[live.OURS].strict:.0f} % of trainer and engine time is useful,
        against {100 * restart:.0f} %
        with job restarts and {100 * rows["no_fault"].strict:.0f} % without faults."""


STRATEGIES = {
    "no_fault": "no faults",
    live.OURS: "warm standby",
    "role_isolated/trainers/cold": "new process",
    live.BASELINES[0]: "job restart, saving every step",
    live.BASELINES[1]: "job restart, saving every 5",
}


def ettr_live(r: Result) -> list[str]:
    rows = _short_load(r)
    cells = [
        (label, f"{row.strict:.2f}", f"{row.paper:.2f}", f"{row.wall_s:.0f}", row.samples_lost)
        for name, label in STRATEGIES.items()
        if (row := rows.get(name))
    ]
    head = ("recovery", "strict ETTR", "paper ETTR", "seconds", "samples lost")
    ours = rows[live.OURS]
    return [
        f"""Async jobs with two groups and two engines run {ours.steps} steps of {ours.step_s:.1f} s
        ({count(len(ours.seeds), "seed")}). Each gets the same trace: one trainer kill per ten
        steps. A job restart loses the rollouts since its checkpoint and pays nothing for
        scheduling. Standbys do not count in [ETTR](docs/ettr.md).""",
        "\n".join(markdown_table(head, cells)),
    ]
