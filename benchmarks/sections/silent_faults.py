"""The section on parts that are wrong or slow."""

from __future__ import annotations

from statistics import fmean

from benchmarks.sections.result import Result
from benchmarks.sections.text import count
from benchmarks.silent_faults import figures
from benchmarks.silent_faults.cases import named

CHECKS = {
    "engines": "the engines' log-probs",
    "pace": "speeds",
    "probes": "suspected engines",
    "replicas": "the groups' checksums",
    "shares": "gradients",
}


def silent_faults_headline(r: Result) -> str:
    parts = r.figures["parts"]
    gross = [row for row in figures.all_cases(parts) if row["gross"]]
    steps = sum(part.get("steps", 0) for part in parts.values())
    return f"""the job finds the faulty part in {sum(map(named, gross))} of {len(gross)} cases of a
        gross fault, and raises {count(int(r.value("false_verdicts")), "false alarm")} in {steps:,}
        healthy steps. The checks take {r.value("checks_percent"):.2f} % of a step of
        SmolLM2-135M."""


def silent_faults(r: Result) -> list[str]:
    parts = r.figures["parts"]
    rows, steps = figures.all_cases(parts), parts["smollm2"]["cost"]
    checks = sorted({name for step in steps for name in step} - {"step"})
    times = ", ".join(
        f"{CHECKS[c]} ({1e3 * fmean(s.get(c, 0) for s in steps):.0f} ms)" for c in checks
    )
    exports = "**differ** from" if r.value("exports_that_differ") else "are bitwise equal to"
    return [
        f"""This benchmark makes trainers and engines [compute wrongly or
        slowly](docs/reference/silent-faults.md), and makes storage fail. `torchtitan chaos` injects
        {len(rows)} faults, one after the other, into float32 sync jobs with two groups and two
        engines. Each fault in a computation is tried on both groups or both engines, as a one-time
        and as a permanent fault; slowdowns are always permanent. It starts at a *gross* strength,
        and is then weakened to find the weakest one that the job notices.""",
        f"""A healthy part is blamed in {r.value("cases_blaming_a_healthy_part")} cases, and
        {sum(row["whole"] for row in rows)} cases end with all parts running. Where the job has
        parked a part, the benchmark brings it back with `torchtitan scale`. After the gross cases,
        the exports {exports} those of jobs without faults. That comparison leaves out the case of a
        NaN in all groups, because the job drops that batch.""",
        figures.fault_table(parts),
        """An entry such as "100, not 10" means that every case of strength 100 was found, and at
        least one of strength 10 was not. Bit 0 is the lowest of a float32, and the strength of
        noise is its standard deviation. In bfloat16, the job tolerates larger errors in
        log-probs.""",
        figures.healthy_table(parts),
        """These jobs have no faults. A repeated step is one that the job suspected, computed again
        and found correct. The reward is the mean of the first and of the last tenth of the
        steps.""",
        f"""The checks take {r.value("checks_percent"):.2f} % of the time of `smollm2_135m.toml`
        ({r.verdict("checks_percent", " %")}). Its mean step of
        {fmean(s["step"] for s in steps):.1f} s includes checks of {times}. The checks are timed
        inside the job, including any waits, and summed over the slower trainer group, rollout and
        serving.""",
    ]
