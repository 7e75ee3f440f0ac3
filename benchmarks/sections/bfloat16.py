"""The section on learning with a bfloat16 engine."""

from __future__ import annotations

from statistics import mean

from benchmarks.bfloat16 import PARTS, clipped, gain
from benchmarks.common.learning.record import stored_runs
from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table
from benchmarks.sync_vs_async import by_seed


def bfloat16(r: Result) -> list[str]:
    every = stored_runs(r.figures)
    rows = [
        (
            f"{part}, {version}",
            f"{mean(map(clipped, runs)):.2f}",
            f"{mean(run.scores['update'] for run in runs):.0f} %",
            *(", ".join(f"{gain(run, of):.3g}" for run in runs) for of in ("trainer", "engine")),
        )
        for part in PARTS
        for side, version in (("before", "0.2.0"), ("after", "current"))
        if (runs := by_seed(every, f"{part}_{side}").values())
    ]
    head = "job", "`ratio/clipped`", "update that the engine got", "trainer's gain", "engine's gain"
    differences = [
        f"""In the {name.split("/")[0]} job, the {"engine" if "engine" in name else "trainer"}'s
        gain differs from the baseline's by {aim["value"]:+.3g} points ({r.verdict(name)})."""
        for name, aim in r.aims.items()
        if name.endswith("over_release") and "undecided" not in aim
    ]
    return [
        """An engine in bfloat16 rounds weights and log-probs, which can slow down learning. This
        benchmark measures two remedies, with release 0.2.0 as the baseline that lacks them. The
        tiny model of `rl_ft.toml` trains with one bfloat16 engine and a trainer that computes in
        float32.""",
        f"""In the gspo job (`{PARTS["gspo"]}`), the baseline clips against the engine's log-probs,
        so rounding alone can clip a sample. In the lora job (`{PARTS["lora"]}`), the baseline
        rounds the merged weights to the nearest value, which loses small updates.""",
        """A gain is the rise of the exact expected reward, in percentage points, for each seed. It
        is computed for the trainer's last weights and for those that the engine received. The lora
        job covers only the first steps at a real recipe's learning rate, so its gains are small.
        Answers have two tokens; longer ones average out more of the engine's noise.""",
        "\n".join(markdown_table(head, rows)),
        *differences,
    ]
