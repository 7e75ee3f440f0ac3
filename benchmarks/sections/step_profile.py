"""The section on the parts of an undisturbed step."""

from __future__ import annotations

from collections.abc import Mapping

from benchmarks.fault_cost.step_parts import (
    COLOCATED_ENDS,
    ENDS,
    FIXED,
    HAND_OVER,
    MOVING,
    Parts,
    percents,
    total,
)
from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table, mean_of

ROWS = {name: (name,) for name in ENDS} | {
    "publish, load and sum": MOVING,
    "the same with the proof": FIXED,
}
COLOCATED_ROWS = {name: (name,) for name in COLOCATED_ENDS} | {"the hand-over": HAND_OVER}


def parts_table(runs: Mapping[str, Parts], sums: Mapping[str, tuple[str, ...]] = ROWS) -> str:
    columns = {}
    for run, parts in runs.items():
        columns |= {f"{run}, s": (parts, ".2f"), f"{run}, %": (percents(parts), ".1f")}
    rows = [
        (row, *(mean_of(total(parts, names), form) for parts, form in columns.values()))
        for row, names in sums.items()
    ]
    return "\n".join(markdown_table(("part of a step", *columns), rows))


def _hand_over(r: Result) -> list[str]:
    runs = r.figures["colocated_seconds"]
    text = f"""A second job trains SmolLM2-360M with LoRA on 32 short answers a step, in one group
        that takes turns with one engine. Its hand-over, which is all but generation and training,
        takes {mean_of(total(runs["now"], HAND_OVER), ".2f")} s."""
    if "before" in runs:
        text += f""" That is {r.value("hand_over_ratio"):.2f} of its time at commit ca606e66
            ({r.verdict("hand_over_ratio")}). The interval leaves out changes in the machine's
            speed between the two runs, which can reach 30 %."""
    return [text, parts_table({"time": runs["now"]}, COLOCATED_ROWS)]


def step_profile(r: Result) -> list[str]:
    runs = r.figures["seconds"]
    steps_s = total(runs["now"], ENDS)
    return [
        f"""The job of [fault_cost](#fault_cost) runs without kills. Over {len(steps_s)} steps of
        {mean_of(steps_s, ".1f")} s, publishing, loading, the weight proof and the gradient sum take
        {r.value("fixed_costs_percent"):.1f} % ({r.verdict("fixed_costs_percent", " %")}).""",
        parts_table({"time": runs["now"]}),
        """The weight proof verifies that an engine has loaded the right weights. Each engine and
        the weight server [hash all weights](docs/internals/weights.md#the-checksum). By `perf`,
        most of the gradient sum is gloo's TCP over loopback. Of the CPU time of publishing, loading
        and the proof, hashes take about a quarter, copies a sixth, and the Python code of all
        processes a third.""",
        *_hand_over(r),
    ]
