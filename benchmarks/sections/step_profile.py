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


def _other_run(parts: Parts) -> str:
    return f"""The intervals leave out changes in the machine's speed: on the shared Xeon, SHA-256
        alone varies between 130 and 300 MB/s. The result file also has a run of an earlier commit
        on the same machine, in which these parts take
        {mean_of(total(percents(parts), FIXED), ".1f")} % of steps of
        {mean_of(total(parts, ENDS), ".1f")} s."""


def step_profile(r: Result) -> list[str]:
    runs = r.figures["seconds"]
    steps_s = total(runs["now"], ENDS)
    return [
        f"""The job of [fault_cost](#fault_cost) runs without kills. Over {len(steps_s)} steps of
        {mean_of(steps_s, ".1f")} s, publishing, loading, the weight proof and the gradient sum take
        {r.value("fixed_costs_percent"):.1f} % ({r.verdict("fixed_costs_percent", " %")}).""",
        parts_table({"time": runs["now"]}),
        *([_other_run(runs["before"])] if "before" in runs else []),
        """The weight proof verifies that an engine has loaded the right weights. On a CPU, it is
        SGLang's SHA-256 of all weights, computed by each engine and by the weight server. Its share
        is larger on a processor without SHA instructions. An engine on a GPU uses another hash, on
        the device, which the weight server repeats on the host.""",
    ]
