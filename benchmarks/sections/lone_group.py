"""The section on the steps that one kill costs a lone replica group."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table


def lone_group(r: Result) -> list[str]:
    f, replay = r.figures, r.figures["replay"]
    head = ("killed in step", "during", "snapshot of step", "restart", "its load", "steps lost")
    rows = [
        (
            *(str(k["step"]), k["phase"], str(k["restored"] or "none")),
            *(f"{k['restart_s']:.1f} s", f"{k['load_s']:.1f} s", f"{k['steps']:.2f}"),
        )
        for k in f["kills"]
    ]
    return [
        f"""SmolLM2-135M trains in sync mode with one group and two engines, at {f["step_s"]:.1f} s
        per step and with a checkpoint every 20 steps. With
        [memory snapshots](docs/reference/memory-snapshots.md), a kill costs
        {r.value("steps_per_kill"):.2f} steps ({r.verdict("steps_per_kill")}). Without them, one
        kill after {replay["after"]} steps of the interval costs {replay["steps"]:.1f}.""",
        "\n".join(markdown_table(head, rows)),
        f"""Each row compares two steps with those of the job without snapshots, and includes their
        noise. Nothing corrects for a drift in speed between the jobs, and a tenth shifts a row by
        up to 0.3 steps.
        A step counts from the commit before it, so it begins with that commit's publish and
        snapshot. The phase of a snapshot lasts {r.value("snapshot_percent"):.1f} % of a step
        ({r.verdict("snapshot_percent", " %")}), during which the engines load and generate on the
        same cores. That leaves out the job's first two, which allocate the memory and take up to
        {max(f["allocating_percent"]):.1f} %.""",
    ]
