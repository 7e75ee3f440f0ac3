"""The section on the steps that one kill costs."""

from __future__ import annotations

from statistics import fmean

from benchmarks.common.live.floor import floor_steps
from benchmarks.fault_cost.figures import above_floor
from benchmarks.report import aims_json
from benchmarks.sections.ettr_live import FLOOR
from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table, mean_of


def fault_cost(r: Result) -> list[str]:
    f = r.figures
    kills = f["kills"]
    if "floor" not in kills[0]:  # an older result
        pass_steps = fmean(f["profile"]["forward and backward"]) / 100
        kills = [k | {"floor": floor_steps(k["phase"], pass_steps)} for k in kills]
    costs = [k["steps"] for k in kills if k["subject"].startswith("trainer")]
    above = Result({"aims": aims_json({"floor": above_floor(kills)})})
    head = ("killed", "during", "steps lost", "floor", "CPU time of its start, in steps")
    rows = [
        (k["subject"], k["phase"], *(f"{k[key]:.2f}" for key in ("steps", "floor", "start")))
        for k in kills
    ]
    return [
        f"""SmolLM2-135M trains in sync mode with two groups and two engines, at {f["step_s"]:.1f} s
        per step. Against a job without faults on the same samples, a killed trainer group costs
        {mean_of(costs, ".2f")} steps, which is {above.value("floor"):.2f} above its floor
        ({above.verdict("floor")}). One restart of the whole job, 1.5 steps after a checkpoint,
        costs {f["restart_steps"]:.1f} steps. A kill thus costs {r.value("share_of_restart"):.3f} of
        a restart ({r.verdict("share_of_restart")}).""",
        FLOOR,
        "\n".join(markdown_table(head, rows)),
        f"""Each row is one kill, without restart back-off, and includes the noise of three or more
        steps. The last column is the replacement's CPU time until it is ready, divided among the
        cores. The replacement takes that time from the engines, which can delay a step by twice as
        much, because the step waits for its slowest engine. The rows add up to
        {sum(k["steps"] for k in f["kills"]):.1f} steps, and the job's [own
        estimate](docs/internals/ettr.md#throughput) is {f["reported_steps"]:.1f}.""",
        """[step_profile](#step_profile) divides an undisturbed step of this job into its parts, and
        explains `fixed_costs_percent`.""",
    ]
