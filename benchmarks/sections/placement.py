"""The sections on the placement of samples."""

from __future__ import annotations

from statistics import fmean

from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span

JOBS = {
    "8B_8gpus": "8B, 8 GPUs, 16k tokens",
    "8B_64gpus": "8B, 64 GPUs, 32k",
    "32B_64gpus": "32B, 64 GPUs, 32k",
    "short": "8k prompts, short answers",
    "short_high_limit": "the same, with a limit of 16k",
    "episodes": "episodes of 2 to 8 turns",
    "async_2k": "async, 4B, 2k",
    "async_16k": "async, 8B, 16k",
}


def placement(r: Result) -> list[str]:
    rows, others = [], []
    for case, arms in r.figures["trials"].items():
        job, lengths, step = case.split("/")
        if lengths != "alike":
            others.append(r.value(f"{case}/over_bound"))
            continue
        times = [f"{fmean(arms[arm]['seconds']):,.1f}" for arm in ("before", "slime", "after")]
        bounds = arms["after"].get("bound_s")
        title = JOBS[job] if step == "first" else ""
        rows.append([title, step, *times, f"{fmean(bounds):.1f}" if bounds else ""])
    short_seeds = len(r.figures["trials"]["short/alike/first"]["after"]["seconds"])
    return [
        f"""**The engines are a model** of SGLang on H100s, with a finite prefix cache and costs for
        each pass and prefill. Requests take no time, and long answers stream every 256 tokens. The
        router is real, and runs in virtual time. Lengths are assumed: log-normal, and alike within
        a prompt group, as they were when the router was tuned. The table gives the mean seconds of
        generation over {count(r.figures["seeds"], "seed")} that it was not tuned on
        ({short_seeds} for short answers). Each step has a new batch. An async job runs several, and
        is timed until its last group starts.""",
        "\n".join(markdown_table(("job", "step", "before", "slime's way", "now", "bound"), rows)),
        f"""*Before* is commit {r.figures["before"]}, which gave each group to one engine. *Slime's
        way* is our own code: it waits for all installs, and sends each sample to the engine with
        the fewest requests. The *bound* assumes an even load, free prefill and no trouble. *Late*:
        three quarters of the engines install 5 to 21 s late. *Killed*: an eighth are away for a
        minute. *Slow*: one runs at a third of its speed.""",
        f"""Without trouble, 8B on 64 GPUs generates {r.value("8B_64gpus/speedup"):.2f} times as
        fast as before ({r.verdict("8B_64gpus/speedup")}). With two other distributions of lengths,
        on which the router was not tuned, the first three jobs take {span(others, ".2f")}
        times the bound, also with late or killed engines.""",
    ]


def uneven_answers(r: Result) -> list[str]:
    rows = []
    for arm, title in ("before", "before"), ("after", "now"):
        steps, metrics = r.figures["runs"][arm]["steps"], r.figures[arm][1:]
        step_s = (steps[-1]["at_s"] - steps[0]["at_s"]) / len(metrics)
        generation_s = fmean(row["rollout/span_s"] for row in metrics)
        tokens = fmean(step["answer_tokens"] for step in steps[1:])
        rows.append([title, f"{step_s:.1f}", f"{generation_s:.1f}", f"{tokens:,.0f}"])
    moved = sum(row["engines/moved_samples"] for row in metrics)
    return [
        f"""SmolLM2-135M answers 4 questions 4 times each per step, on two real engines and in sync
        mode. The answers end by themselves, or at 128 tokens. Each side is one job with the same
        seeds, and *before* is the commit that [placement](#placement) compares with. The table has
        the means of {count(len(metrics), "step")} after the first.""",
        "\n".join(markdown_table(("router", "step, s", "generation, s", "answer tokens"), rows)),
        f"""A step takes {r.value("step_after_over_before"):.2f} times as long as before
        ({r.verdict("step_after_over_before")}), with {count(moved, "move")} in all.""",
    ]
