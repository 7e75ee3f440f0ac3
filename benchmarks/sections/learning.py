"""The sections of "Does it learn the same?"."""

from __future__ import annotations

from statistics import fmean

from benchmarks.accuracy_under_faults.comparison import CALM, KILLED, arm
from benchmarks.common.learning.record import Run, stored_runs
from benchmarks.episodes.tables import tables
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span
from benchmarks.sync_vs_async import ARMS, BASELINES, by_seed, final_reward, gain_kept, mean_reward


def headline(r: Result) -> str:
    killed = [run for run in arm(stored_runs(r.figures), KILLED).values() if run.difference]
    if not killed:
        raise KeyError("a pair of runs with and without kills")
    samples = sum(run.difference.samples for run in killed if run.difference)
    first = span((100 * run.evaluations[0].accuracy for run in killed), ".0f")
    last = span((100 * run.evaluations[-1].accuracy for run in killed), ".0f")
    apart = r.value("weight_difference")
    weights = f"differ by up to {apart:.1e} of the update" if apart else "are bitwise equal"
    return f"""Killing every role once changes {r.value("different_samples")} of SmolLM2-135M's
        {samples:,} samples, and the weights with and without kills {weights}
        ({count(len(killed), "seed")}). Held-out accuracy goes from {first} % to {last} %."""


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


def random_faults(r: Result) -> list[str]:
    parts = r.figures["parts"].values()
    jobs = [part for part in parts if "faults" in part]
    combined = [part for part in parts if "levels" in part]
    passed = sum(not any(job["problems"].values()) for job in combined)
    twins = [job["from_twin"] for job in combined if job.get("from_twin") is not None]
    return [
        f"""{r.value("faults that hit")} random kills, freezes and network faults hit
        {count(len(jobs), "job")} in sync, async and semi-sync mode, and
        {sum(job["overlapping"] for job in jobs)} of them struck during the recovery from an earlier
        one. Audits found {count(int(r.value("findings of samples")), "case")} of samples that were
        lost or trained twice, apart from
        {count(sum(part.get("groups_too_old", 0) for part in parts), "prompt group")} dropped as too
        old. Jobs that ended early: {r.value("jobs that ended early")}. Jobs that hung:
        {r.value("hangs")}.""",
        f"""Further short jobs [combine features](benchmarks/soak/combinations/plan.py) in pairs,
        such as modes, models, teachers, images and episodes. They meet overlapping kills, hangs,
        lack of memory and preemptions. {passed} of {len(combined)} ended with every role running,
        no dropped prompt, and an export that matches the last checkpoint. Of
        {count(len(twins), "sync job")}, {twins.count(0)} ended with bitwise the same weights as
        without faults. The largest difference is {max(twins, default=0):.2g} of the update.""",
    ]


def async_against_sync(r: Result) -> list[str]:
    every, rows = stored_runs(r.figures), []
    for name, arguments in ARMS.items():
        if runs := by_seed(every, name).values():
            gains = [
                gain_kept(every, name, reward) if name in BASELINES else ()
                for reward in (final_reward, mean_reward)
            ]
            rows.append(
                (
                    f"`{arguments}`" if arguments else "sync",
                    ", ".join(f"{final_reward(run):.2f}" for run in runs),
                    *(", ".join(f"{100 * share:.0f}" for share in shares) for shares in gains),
                )
            )
    head = "settings", "final reward", "final gain, % of sync", "mean gain, % of sync"
    start = fmean(run.steps[0].reward or 0 for run in every.values() if run.steps)
    steps = max(len(run.steps) for run in every.values())
    return [
        f"""Async mode trains on samples from older weights, so a step may learn less. The tiny
        model trains for {steps} steps from a reward of {start:.2f}, and each cell has one value per
        seed. The final reward is the mean of the last quarter of the steps, and a gain is the rise
        over the first step's reward. An async run is compared with the sync run of the same seed
        and number of updates.""",
        markdown_table(head, rows),
        """The `tis` row has the same gradient as the default loss. An async run's rewards come from
        weights that are up to two steps older, which understates what it has learned. So few seeds
        show only large differences, and no pretrained model has been compared.""",
    ]


def lora(r: Result) -> list[str]:
    runs = {name: part for name, part in r.figures["parts"].items() if name != "state"}
    rows = [
        (dtype, *(f"{run['scores'][name]:.0f} %" for name in ("base", "adapter", "rounded")))
        for dtype, run in runs.items()
    ]
    return [
        f"""`smollm2_135m.toml` runs with `{" ".join(runs["float32"]["arguments"])}`, and a replica
        group and an engine are killed. The trainer computes in float32. transformers with PEFT then
        measures the accuracy on {runs["float32"]["prompts"]} held-out prompts. Each row is one
        seed, so chance may explain the differences between them.""",
        markdown_table(("engines", "untrained", "with the adapter", "merged, in bfloat16"), rows),
    ]


def calling_a_tool(r: Result) -> list[str]:
    return [
        """`examples/lookup` trains SmolLM2-135M while a replica group, an engine, an environment's
        process and rollout get one SIGKILL each. Its `score.py` then plays the held-out rows
        greedily, with transformers alone. The learning rate and the number of steps were chosen on
        these rows with seed 1, so the scores are optimistic.""",
        tables(stored_runs(r.figures))["learning"],
    ]
