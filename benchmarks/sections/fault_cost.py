"""The section on the steps that one kill costs."""

from __future__ import annotations

from statistics import fmean

from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table


def fault_cost(r: Result) -> list[str]:
    f = r.figures
    head = ("killed", "during", "steps lost", "CPU time of its start, in steps")
    rows = [
        (k["subject"], k["phase"], f"{k['steps']:.2f}", f"{k['start']:.2f}") for k in f["kills"]
    ]
    parts = ", ".join(f"{name} {fmean(values):.1f} %" for name, values in f["profile"].items())
    return [
        f"""SmolLM2-135M trains in sync mode with two groups and two engines, at {f["step_s"]:.1f} s
        per step. Against a job without faults on the same samples, a killed trainer group costs
        {r.value("steps_per_trainer_kill"):.2f} steps ({r.verdict("steps_per_trainer_kill")}).
        One restart of the whole job, 1.5 steps after a checkpoint, costs {f["restart_steps"]:.1f}.
        The ratio is {r.value("share_of_restart"):.3f} ({r.verdict("share_of_restart")}).""",
        "\n".join(markdown_table(head, rows)),
        f"""Each row is one kill, without restart back-off, and includes the noise of three or
        more steps. The last column
        is the replacement's CPU time until it is ready, divided among the cores. Sharing them
        can cost twice that, because a step waits for its slowest engine.
        The rows add up to {sum(k["steps"] for k in f["kills"]):.1f}
        steps, and the job's [own estimate](docs/ettr.md#throughput) is
        {f["reported_steps"]:.1f}.""",
        f"""An undisturbed step consists of: {parts}. Publishing, loading with its proof, and the
        sum take
        {r.value("fixed_costs_percent"):.1f} % ({r.verdict("fixed_costs_percent", " %")}).""",
    ]
