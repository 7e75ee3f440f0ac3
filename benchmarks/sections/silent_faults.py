"""The section on parts that are wrong or slow."""

from __future__ import annotations

from statistics import fmean

from benchmarks.sections.result import Result
from benchmarks.sections.text import count
from benchmarks.silent_faults import figures
from benchmarks.silent_faults.cases import named


def silent_faults_headline(r: Result) -> str:
    parts = r.figures["parts"]
    gross = [row for row in figures.all_cases(parts) if row["gross"]]
    steps = sum(part.get("steps", 0) for part in parts.values())
    return f"""the right part is named in {sum(map(named, gross))} of {len(gross)} gross cases, and
        {steps:,} healthy steps have {count(int(r.value("false_verdicts")), "false verdict")}. The
        checks take {r.value("checks_percent"):.2f} % of a step of SmolLM2-135M.
        {r.judged("checks_percent", " %")}"""


def silent_faults(r: Result) -> list[str]:
    parts = r.figures["parts"]
    rows, steps = figures.all_cases(parts), parts["smollm2"]["cost"]
    checks = sorted({name for step in steps for name in step} - {"step"})
    times = ", ".join(f"{c} {1e3 * fmean(s.get(c, 0) for s in steps):.0f} ms" for c in checks)
    exports = "**differ** from" if r.value("exports_that_differ") else "are bitwise equal to"
    return [
        f"""`torchtitan chaos` injects {len(rows)} faults, one after the other, into float32 sync
        jobs with two groups and two engines. Each strikes either member of its pair, once and
        permanently; a slowdown only permanently. A healthy part is blamed in
        {r.value("cases_blaming_a_healthy_part")} cases, and the job returns to full strength in
        {sum(row["whole"] for row in rows)}, a parked part through `torchtitan scale`. After the
        gross cases, the exports {exports} those of jobs without faults. That leaves out the batch
        that is NaN in all groups, which is dropped.""",
        figures.fault_table(parts),
        """A strength counts as found if all its cases are. Bit 0 is the lowest of a float32, and
        the strength of noise is its standard deviation. The limit for log-probs is wider in
        bfloat16.""",
        figures.healthy_table(parts),
        """A step is repeated after a suspicion that is not confirmed. The reward is the mean of the
        first and of the last tenth of the steps.""",
        f"""The checks take {r.value("checks_percent"):.2f} % of the time of `smollm2_135m.toml`
        ({r.verdict("checks_percent", " %")}). Its mean step of
        {fmean(s["step"] for s in steps):.1f} s includes these checks: {times}. They are timed
        inside the job, with their waits: in the slower group, in rollout and in serving.""",
    ]
