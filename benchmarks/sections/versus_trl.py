"""The section that compares the example job with TRL."""

from __future__ import annotations

from collections.abc import Mapping

from benchmarks.learning.record import Run, stored_runs
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span
from benchmarks.versus_trl import figures
from benchmarks.versus_trl.figures import LEARNING, OURS, SIDES, SPEEDUPS, TRL

NAMES = {OURS: "this project", TRL: "TRL"}
ANSWERS = {
    "short": "on short answers",
    "long": "on long answers",
    "long_small": "on long answers with 16 samples per step",
}


def speed_table(runs: Mapping[str, Run]) -> str:
    head = ("answers", "trainer", "samples/s", "step, s", "prompt tokens", "answer tokens")
    rows = [
        (
            *(load, NAMES[side], f"{t.samples_per_s:.2f}", f"{t.step_s:.1f}"),
            *(f"{t.prompt_tokens:.0f}", f"{t.answer_tokens:.0f}", f"{100 * t.skipped_share:.0f} %"),
            f"{run.peak_gb:.1f}",
        )
        for load in SPEEDUPS
        for side in SIDES
        if (run := runs.get(f"{load}/{side}")) and (t := figures.throughput(run))
    ]
    return "\n".join(markdown_table((*head, "skipped", "peak GB"), rows))


def time_table(runs: Mapping[str, Run], target: float) -> str:
    rows = [
        (NAMES[side], figures.kills_before(run, target), *_time(run, target), f"{run.peak_gb:.1f}")
        for part in LEARNING
        for side in SIDES
        if (run := runs.get(f"{part}/{side}"))
    ]
    head = ("trainer", "kills", f"seconds to {100 * target:.0f} %", "step", "accuracy", "peak GB")
    return "\n".join(markdown_table(head, rows))


def _time(run: Run, target: float) -> tuple[str, str, str]:
    if not run.evaluations:
        return "not evaluated", "", ""
    reached = run.reached(target)
    at = reached or run.evaluations[-1]
    seconds = f"{at.at_s:.0f}" if reached else f"not reached in {at.at_s:.0f}"
    return seconds, str(at.step), f"{100 * at.accuracy:.0f} %"


def versus_trl_headline(r: Result) -> str:
    speedups = ", ".join(
        f"{r.value(aim):.2f} times {ANSWERS[load]} ({r.verdict(aim)})"
        for load in SPEEDUPS
        if (aim := f"{load}_speedup") in r.aims
    )
    runs = stored_runs(r.figures)
    ours, trl = (
        span([run.peak_gb for name, run in runs.items() if name.endswith(side)] or [0], ".0f")
        for side in SIDES
    )
    return f"""on a CPU, against TRL without vLLM, SmolLM2-135M's samples per second are
        {speedups or "not measured"}. The job takes {ours} GB of memory, TRL {trl} GB."""


def versus_trl(r: Result) -> list[str]:
    f, runs = r.figures, stored_runs(r.figures)
    overrides = f" with `{' '.join(f['overrides'])}`" if f["overrides"] else ""
    return [
        f"""`smollm2_135m.toml`{overrides}, with its journal and fault tolerance, against
        GRPOTrainer of TRL {f["trl"]} at the fastest CPU settings that we found, with
        {count(f["trl_ranks"], "rank")}; its memory grows with the ranks. Both have the same
        model, prompts, reward, batch, length limit, optimizer, precision and cores. Tokens are
        means per sample. A sample is skipped if its advantage is 0.""",
        speed_table(runs),
        """A step has 48 answers, or 16 in `long_small`. Generation takes about half of our step,
        and forward and backward a third or more, mostly in matrix products. Each decoding pass
        reads all weights and runs SGLang's Python layers. Each step also sums the gradients, and
        then publishes and verifies the weights. These fixed costs weigh most in a small batch. A
        ratio varies by about 0.1 between runs, so `long_small` can fall on either side of its
        aim.""",
        """On a CPU, TRL applies the output layer to prompt positions too, which its Triton path on
        GPUs avoids, and it generates without vLLM here. It keeps torch's default matrix kernels,
        while our engines decode with oneDNN on AMD processors. These ratios do not predict
        a GPU's.""",
        """Times to a held-out accuracy include start-up, and an evaluation of 50 prompts every
        third step. Both sides train on 4 prompts a step at a learning rate of 2e-5. That is one
        seed, and other samples can need more steps or miss the target. Our kills hit a trainer
        group and an engine. TRL loses all its ranks, and resumes at once from its previous
        step.""",
        time_table(runs, f["target"]),
    ]
