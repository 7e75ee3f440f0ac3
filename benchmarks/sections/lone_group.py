"""The section on the steps that one kill costs a lone replica group."""

from __future__ import annotations

from benchmarks.fault_cost.figures import DRIFT_STEPS
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span


def lone_group_headline(r: Result) -> str:
    costs, replay = [kill["steps"] for kill in r.figures["kills"]], r.figures["replay"]
    return f"""with memory snapshots, a kill costs SmolLM2-135M {span(costs, "z.1f")} steps
        ({count(len(costs), "kill")}, each uncertain by about {DRIFT_STEPS}). Without them, one kill
        after {replay["after"]} unsaved steps costs {replay["steps"]:.1f}."""


def lone_group(r: Result) -> list[str]:
    f, replay = r.figures, r.figures["replay"]
    head = (
        "killed in step",
        "during",
        "restored step",
        "restart",
        "of which loading",
        "steps lost",
    )
    rows = [
        (
            *(str(k["step"]), k["phase"], str(k["restored"] or "none")),
            *(f"{k['restart_s']:.1f} s", f"{k['load_s']:.1f} s", f"{k['steps']:z.2f}"),
        )
        for k in f["kills"]
    ]
    return [
        f"""SmolLM2-135M trains in sync mode with one group and two engines, at {f["step_s"]:.1f} s
        per step and with a checkpoint every 20 steps. With [memory
        snapshots](docs/reference/memory-snapshots.md), a kill costs {r.value("steps_per_kill"):.2f}
        steps ({r.verdict("steps_per_kill")}). Without them, the job trains every step since its
        last checkpoint again, and one kill after {replay["after"]} such steps costs
        {replay["steps"]:.1f} steps.""",
        "\n".join(markdown_table(head, rows)),
        f"""The cost of a kill is the extra time of that step and the next, against the same steps
        of the job without snapshots. The two jobs run one after the other. If the machine's speed
        drifts by a tenth between them, a cost shifts by up to {DRIFT_STEPS} steps. So the aim that
        no kill costs more than one step (`worst_kill`) is undecided if the worst kill is that close
        to it.""",
        f"""A step is counted from the previous commit, so it begins with publishing and
        snapshotting the previous step's state. A snapshot lasts {r.value("snapshot_percent"):.1f} %
        of a step ({r.verdict("snapshot_percent", " %")}), during which the engines load and
        generate on the same cores. That leaves out the job's first two snapshots, which allocate
        the memory and take up to {max(f["allocating_percent"]):.1f} %.""",
    ]
