"""The section on pairs of jobs with and without faults."""

from __future__ import annotations

from benchmarks.accuracy_under_faults.comparison import CALM, KILLED, arm
from benchmarks.common.learning.record import Run, stored_runs
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span


def accuracy_under_faults_headline(r: Result) -> str:
    killed = [run for run in arm(stored_runs(r.figures), KILLED).values() if run.difference]
    first, last = (
        span((100 * run.evaluations[i].accuracy for run in killed), ".0f") for i in (0, -1)
    )
    apart = r.aims["weight_difference"]["value"]
    weights = f"differ by up to {apart:.1e} of the update" if apart else "are bitwise equal"
    return f"""killing every role once changes {r.value("different_samples")} of SmolLM2-135M's
        {sum(run.difference.samples for run in killed):,} samples, and the weights with and without
        kills {weights} ({count(len(killed), "seed")}). Held-out accuracy rises from {first} % to
        {last} %."""


def accuracy_under_faults(r: Result) -> list[str]:
    f, runs = r.figures, stored_runs(r.figures)
    calm = arm(runs, CALM)
    head = (
        *("seed", "samples that differ", "weight difference", "steps trained by one group"),
        *("accuracy without faults", "with kills"),
    )
    rows = [
        (
            *(seed, f"{d.different_samples} of {d.samples}", f"{d.weights:.2g}"),
            *(sum(step.groups == 1 for step in run.steps), _end(calm[seed]), _end(run)),
        )
        for seed, run in arm(runs, KILLED).items()
        if (d := run.difference)
    ]
    return [
        f"""This benchmark checks whether faults change what a job learns. `smollm2_135m.toml` runs
        with `{" ".join(f["arguments"])}`, twice for each seed. In the second run, a trainer group,
        an engine, rollout, serving, the lighthouse, the weight server and the supervisor get one
        SIGKILL each, in random order. The job is resumed at once after its supervisor is killed.
        Trainers start without the fork server, which makes a restart so slow that the surviving
        group has to train alone. The weight difference is the distance between the two exports,
        divided by the distance that training moved the weights. Accuracy is that of the last step,
        on {f["prompts"]} held-out prompts.""",
        "\n".join(markdown_table(head, rows)),
        f"""The jobs had {count(sum(len(run.kills) for run in runs.values()), "kill")}. Each job was
        checked for an early end, hangs, lost samples, errors in its ledger and leftover processes,
        which found {count(int(r.value("problems")), "problem")}.""",
    ]


def _end(run: Run) -> str:
    return f"{100 * run.evaluations[-1].accuracy:.0f} % after {run.evaluations[-1].at_s:.0f} s"
