"""The section on held-out accuracy with and without faults."""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks.accuracy_under_faults.comparison import CALM, KILLED, arm, points
from benchmarks.learning.record import stored_runs
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span


def accuracy_under_faults_headline(r: Result) -> str:
    first, *_, last = points(stored_runs(r.figures), r.figures["prompts"])
    met = r.aims["final_difference_points"]["met"]
    return f"""with every role killed once, SmolLM2-135M's held-out accuracy rises from
        {span(first.killed, ".0f")} % to {span(last.killed, ".0f")} %, against
        {span(last.calm, ".0f")} % without faults ({count(len(last.calm), "seed")},
        {"within" if met else "**outside**"} their spread)."""


def accuracy_under_faults(r: Result) -> list[str]:
    f, runs = r.figures, stored_runs(r.figures)
    rows = [
        (p.step, _each(p.calm), _each(p.killed), f"{p.difference:+.1f}", f"{p.spread:.0f}")
        for p in points(runs, f["prompts"])
    ]
    head = ("step", "without faults, %", "with kills, %", "difference of means", "spread")
    calm_s, killed_s = (
        span((e.at_s for run in arm(runs, name).values() for e in run.evaluations[-1:]), ".0f")
        for name in (CALM, KILLED)
    )
    return [
        f"""`smollm2_135m.toml` runs with `{" ".join(f["arguments"])}`, twice for each seed. In the
        second run, a trainer group, an engine, rollout, serving, the lighthouse, the weight server
        and the supervisor get one SIGKILL each, in random order. The job is resumed at once after
        its supervisor's. The table has each seed's greedy accuracy on {f["prompts"]} held-out
        prompts. The spread is the range of the runs without faults, and at least one prompt.""",
        "\n".join(markdown_table(head, rows)),
        f"""{count(sum(len(run.kills) for run in runs.values()), "kill")} struck. The last
        evaluation came after {killed_s} s with them, and after {calm_s} s without. Early ends,
        hangs, findings of the ledger's audit and leftovers: {r.value("problems")}.""",
    ]


def _each(percents: Sequence[float]) -> str:
    return ", ".join(f"{percent:.0f}" for percent in percents)
