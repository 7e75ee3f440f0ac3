"""The sections of "Does it learn the same?"."""

from __future__ import annotations

from benchmarks.accuracy_under_faults.comparison import CALM, KILLED, arm
from benchmarks.common.learning.record import Run, stored_runs
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span


def headline(r: Result) -> str:
    killed = [run for run in arm(stored_runs(r.figures), KILLED).values() if run.difference]
    if not killed:
        raise KeyError("a pair of runs with and without kills")
    samples = sum(run.difference.samples for run in killed if run.difference)
    first = span((100 * run.evaluations[0].accuracy for run in killed), ".0f")
    last = span((100 * run.evaluations[-1].accuracy for run in killed), ".0f")
    apart = r.value("weight_difference")
    weights = f"differed by up to {apart:.1e} of the update" if apart else "were bitwise equal"
    effect = f"left all {samples:,} samples of SmolLM2-135M unchanged"
    if changed := r.value("different_samples"):
        effect = f"changed {changed} of SmolLM2-135M's {samples:,} samples"
    return f"""Killing each role once {effect}, and the weights with and without kills {weights}
        ({count(len(killed), "seed")}). Held-out accuracy went from {first} % to {last} %."""


def with_and_without_kills(r: Result) -> list[str]:
    f, runs = r.figures, stored_runs(r.figures)
    calm = arm(runs, CALM)
    head = (
        *("seed", "kills", "samples that differ", "weight difference"),
        *("steps trained by one group", "accuracy without kills", "with kills"),
    )
    rows = [
        (
            *(seed, len(run.kills), f"{d.different_samples} of {d.samples}", f"{d.weights:.2g}"),
            *(sum(step.groups == 1 for step in run.steps), _accuracy(calm[seed]), _accuracy(run)),
        )
        for seed, run in arm(runs, KILLED).items()
        if (d := run.difference)
    ]
    return [
        f"""`smollm2_135m.toml` runs twice for each seed, with `{" ".join(f["arguments"])}`. In the
        second run, a replica group, an engine, rollout, serving, the lighthouse, the weight server
        and the supervisor get one SIGKILL each, in random order. The job is resumed at once after
        its supervisor is killed. Trainers start without the fork server, which slows down their
        restart, so that the other group may have to train alone.""",
        markdown_table(head, rows),
        f"""The weight difference is the distance between the two final models, divided by the
        distance that training moved the weights. Accuracy is on {f["prompts"]} held-out prompts.
        Equal results need sync mode, a CPU and [a few more
        conditions](docs/internals/reproducibility.md#conditions).""",
    ]


def _accuracy(run: Run) -> str:
    return f"{100 * run.evaluations[-1].accuracy:.0f} %"
