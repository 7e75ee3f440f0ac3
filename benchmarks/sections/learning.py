"""The sections of "Does it learn the same?"."""

from __future__ import annotations

from benchmarks.accuracy_under_faults.comparison import CALM, KILLED, arm
from benchmarks.common.learning.record import Run, stored_runs
from benchmarks.corrections.__main__ import AGE, rewards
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


def corrections(r: Result) -> list[str]:
    runs = stored_runs(r.figures)
    rows = []
    for case, label in (("top_p", "`rollout.top_p = 0.8`"), ("old", "old samples")):
        without, corrected = (rewards(runs, f"{case}/{side}") for side in ("without", "with"))
        low, high = r.aims[f"{case}_gain"]["interval"]
        gain = f"{r.value(f'{case}_gain'):+.3f} ({low:+.3f} to {high:+.3f})"
        cells = (", ".join(f"{x:.3f}" for x in side.values()) for side in (without, corrected))
        rows.append((label, *cells, gain))
    old = [run for name, run in runs.items() if name.startswith("old/")]
    younger = sum(any((step.age or 0) < AGE for step in run.steps[AGE:]) for run in old)
    head = "case", "each seed, without the correction", "with it", "mean gain (95 % interval)"
    return [
        f"""SmolLM2-135M trains with and without [two corrections](docs/reference/corrections.md),
        on the same seeds. The table has the mean reward of four responses to each of 50 held-out
        prompts. The runs with `top_p` have 10 steps, and those without its correction use an
        earlier commit. The runs with old samples have 18 steps, and differ in
        `rl.score_centering`. Their samples grow older by one step at a time, up to {AGE}.""",
        markdown_table(head, rows),
        f"""In {younger} of the {len(old)} runs with old samples, the age began again at 0 on the
        way. A job generates its samples again if their [log-prob
        gap](docs/reference/silent-faults.md#a-wrong-engine) exceeds 1. Runs this short cannot show
        the collapse that the corrections are meant to prevent.""",
    ]


def routing_gap(r: Result) -> list[str]:
    means, steps = r.figures["means"], len(r.figures["gaps"]["with"])
    return [
        f"""A small random Qwen3-MoE trains in bfloat16, in which the engine and the trainer choose
        other experts for some tokens. [Replaying](docs/reference/moe.md) the engine's choice
        changes the mean absolute difference of their log-probs from {means["without"]:.3f} to
        {means["with"]:.3f}, over {count(steps, "step")}."""
    ]
