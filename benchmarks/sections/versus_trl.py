"""The section that compares the example job with TRL."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean

from benchmarks.common.learning.record import Run, stored_runs
from benchmarks.sections.result import Result
from benchmarks.sections.step_profile import COLOCATED_ROWS, ROWS, parts_table
from benchmarks.sections.text import count, markdown_table, mean_of, span, with_error
from benchmarks.versus_trl import figures
from benchmarks.versus_trl.figures import LEARNING, OURS, SIDES, SPEEDUPS, STOCK, TRL

NAMES = {OURS: "this project", TRL: "TRL"}
ANSWERS = {
    "short": "on short answers",
    "long": "on long answers",
    "lora": "with LoRA in the layout of one GPU",
    "long_small": "on long answers with 16 samples per step",
    "long_tiny": "on long answers with 8 samples per step",
}
MAIN_LOADS = "long", "short", "lora"
LORA = """`lora` is `long` with an adapter of rank 16 on all linear layers, in the layout of one
    GPU. Our one trainer takes turns with one engine, and keeps memory snapshots. TRL has one rank,
    and PEFT. We merge the adapter before each generation, whereas TRL generates through it."""
STOCK_KERNELS = """`long_stock` runs without these changes to SGLang, and starts each engine as a
    new process."""
SETTING = "on a CPU, against TRL without vLLM"


def speed_table(runs: Mapping[str, Run]) -> str:
    head = ("load", "trainer", "samples/s", "step, s", "prompt tokens", "answer tokens")
    rows = [
        (
            *(load, NAMES[side], f"{t.samples_per_s:.2f}", mean_of(run.step_times(), ".1f")),
            *(f"{t.prompt_tokens:.0f}", f"{t.answer_tokens:.0f}", f"{100 * t.skipped_share:.0f} %"),
            *(f"{figures.start_s(run):.0f}", f"{run.peak_gb:.1f}"),
        )
        for load in (*SPEEDUPS, STOCK)
        for side in SIDES
        if (run := runs.get(f"{load}/{side}")) and (t := figures.throughput(run))
    ]
    return "\n".join(markdown_table((*head, "skipped", "start, s", "peak GB"), rows))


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
    runs = stored_runs(r.figures)
    both = figures.pairs(runs)
    if both.keys().isdisjoint(MAIN_LOADS):
        return "not measured."
    ratios = {ANSWERS[load]: figures.speedup(*both[load]) for load in MAIN_LOADS if load in both}
    if stock := figures.stock_speedup(runs):
        ratios["without our CPU kernels, on long answers"] = stock
    text = "SmolLM2-135M trains " + "; ".join(
        f"{with_error(ratio.value, ratio.error, '.2f')} times {'' if i else 'as fast'} {where}"
        for i, (where, ratio) in enumerate(ratios.items())
    )
    ours_s, trl_s = (fmean(map(figures.start_s, side)) for side in zip(*both.values(), strict=True))
    return f"""{text} (one run each). A job starts in {ours_s:.0f} s on average, against TRL's
        {trl_s:.0f} s, and needs {_memory(runs)} times as much memory."""


def _memory(runs: Mapping[str, Run]) -> str:
    return span([ours.peak_gb / trl.peak_gb for ours, trl in figures.pairs(runs).values()], ".1f")


def _ratio_table(r: Result, runs: Mapping[str, Run]) -> str:
    def judged(aim: str) -> str:
        return f"{r.value(aim):.2f} ({r.verdict(aim)})" if aim in r.aims else "not judged"

    both = figures.pairs(runs)
    rows = [(f"samples/s {ANSWERS[load]}", judged(f"{load}_speedup")) for load in both]
    if stock := figures.stock_speedup(runs):
        ratio = with_error(stock.value, stock.error, ".2f")
        rows.insert(1, ("the same without our CPU kernels", ratio))
    if both:
        rows += [("start time", judged("start_ratio")), ("peak memory", _memory(runs))]
    return "\n".join(markdown_table((SETTING, "this project / TRL"), rows))


def _profiles(r: Result, runs: Mapping[str, Run]) -> list[str]:
    """Of the start and of our steps, if the result has them."""
    blocks, starts_s = [], [figures.start_s(ours) for ours, _ in figures.pairs(runs).values()]
    if starts_s and (imports_s := r.figures.get("import_s")):
        blocks.append(
            f"""Our start takes {fmean(starts_s):.0f} s, or {fmean(starts_s) / fmean(imports_s):.1f}
            times as long as importing SGLang alone ({fmean(imports_s):.0f} s). In a job, that
            import shares the cores with the start checks and the other roles. The engines then load
            the model and verify its weights."""
        )
    for loads, rows in ((("long", "short"), ROWS), (("lora",), COLOCATED_ROWS)):
        if parts := {load: p for load in loads if (p := r.figures.get(f"{load}_parts_s"))}:
            blocks.append(parts_table(parts, rows))
    return blocks


def versus_trl(r: Result) -> list[str]:
    f, runs = r.figures, stored_runs(r.figures)
    overrides = f" with `{' '.join(f['overrides'])}`" if f["overrides"] else ""
    lengths = "A load fixes the batch size and the length of all answers, on both sides."
    if unequal := figures.unequal_loads(runs):
        lengths = f"Answer lengths or skipped samples differ in `{'`, `'.join(unequal)}`."
    blocks = [
        f"""`smollm2_135m.toml`{overrides}, with its journal and fault tolerance, runs against
        GRPOTrainer of TRL {f["trl"]} at the fastest CPU settings that we found, with
        {count(f["trl_ranks"], "rank")}; its memory grows with the ranks. Both have the same
        model, prompts, reward, batch, optimizer, precision and cores. {lengths}""",
        _ratio_table(r, runs),
        """A start lasts from the launch to the end of the first step, minus a usual step. Its
        interval and the range of memory are over the loads. The intervals of speed are over the
        steps of one run per side, and a ratio varies by about 0.1 between runs. Tokens are means
        per sample. A sample is skipped if its advantage is 0.""",
        speed_table(runs),
        *_profiles(r, runs),
        *([LORA] if "lora" in figures.pairs(runs) else []),
        """A step has 48 answers, unless its row says otherwise. Most of our step is generation and
        the training pass. The parts of `short` are timed on only two steps, hence their wide
        intervals. Each step also sums the gradients, and then
        publishes and verifies the weights. These fixed costs weigh most in a small batch. We
        compute a prompt once per group and TRL once per sample, which matters most with short
        answers. The time to a held-out accuracy is measured only with `--parts no_faults
        kills`.""",
        """TRL generates with continuous batching, except on `lora`, where `generate()` was faster.
        On the Xeon, `generate()` was slower on `long`. On `short` it was about as fast,
        but TRL then trains on fewer tokens than we do. TRL's
        other settings were chosen on short answers.""",
        """These ratios do not predict a GPU's. On a CPU, TRL applies the output layer to prompt
        positions too, which its Triton path on GPUs avoids. TRL also uses torch's default kernels,
        while our engines have their own for attention, sampling and matrix products, and prefill a
        shared prompt once.""",
        *([STOCK_KERNELS] if figures.stock_speedup(runs) else []),
    ]
    if any(name.startswith(LEARNING) for name in runs):
        blocks += [
            """Times to a held-out accuracy include start-up, and an evaluation of 50 prompts every
            third step. Both sides train on 4 prompts a step at a learning rate of 2e-5. That is one
            seed, and other samples can need more steps or miss the target. Our kills hit a trainer
            group and an engine. TRL loses all its ranks, and resumes at once from its previous
            step.""",
            time_table(runs, f["target"]),
        ]
    return blocks
