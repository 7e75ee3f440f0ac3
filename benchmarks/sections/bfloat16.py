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
        for side, version in (("before", "0.2.0"), ("after", "now"))
        if (runs := by_seed(every, f"{part}_{side}").values())
    ]
    head = "job", "`ratio/clipped`", "update that the engine got", "trainer's gain", "engine's gain"
    differences = [
        f"* `{name}`: {aim['value']:+.3g} points ({r.verdict(name)})"
        for name, aim in r.aims.items()
        if name.endswith("over_release") and "undecided" not in aim
    ]
    return [
        f"""The tiny model of `rl_ft.toml` trains with one bfloat16 engine and a trainer that
        computes in float32. Release 0.2.0 clips against the engine in the gspo job
        (`{PARTS["gspo"]}`), and rounds merged weights to nearest in the lora job
        (`{PARTS["lora"]}`). A gain is the rise of the exact expected reward, in percentage points
        and by seed, of the trainer's last weights or of those that the engine got. The lora job
        covers only the first steps at a real recipe's rate, so its gains are small. Answers have
        two tokens; longer ones average out more of the engine's noise.""",
        "\n".join(markdown_table(head, rows)),
        *differences,
    ]
