"""The section on the cost of the journal and of monitoring."""

from __future__ import annotations

from statistics import fmean

from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table, mean_of

COLUMNS = {
    "step": "step, ms",
    "seal": "seal, ms",
    "engine_check": "of which probes, ms",
    "report": "report, ms",
    "monitoring": "monitoring, CPU ms",
    "rollout": "rollout, CPU ms",
}


def overhead_headline(r: Result) -> str:
    real = r.figures["pretrained"]
    return f"""waits for the journal and all monitoring take {mean_of(real["percents"], ".1f")} % of
        a step of SmolLM2-135M. With all of rollout's CPU time, they take
        {mean_of(real["percents_with_rollout"], ".1f")} %."""


def overhead(r: Result) -> list[str]:
    loads = {"SmolLM2-135M": r.figures["pretrained"], "toy model, 1,024 samples": r.figures}
    aim = "pretrained_added_percent"
    verdict = f" ({r.verdict(aim, ' %')})" if aim in r.aims else ""
    head = ["load", "steps", *COLUMNS.values(), "% of a step", "with rollout"]
    rows = [
        [
            *(name, len(f["steps_s"])),
            *(f"{1000 * fmean(step[part] for step in f['steps_s']):,.0f}" for part in COLUMNS),
            *(mean_of(f[key], ".1f") for key in ("percents", "percents_with_rollout")),
        ]
        for name, f in loads.items()
    ]
    return [
        f"""This benchmark measures what the journal and monitoring add to a step. Sync jobs run
        with the journal, sample traces, inspector, OpenTelemetry, TensorBoard and a Prometheus
        scrape every second. A step waits for the journal twice: to seal its batch, and to report
        its commit. The cost is these two waits, plus all CPU time of the supervisor and the
        inspector divided among the {r.figures["cores"]} cores.""",
        "\n".join(markdown_table(head, rows)),
        f"""On SmolLM2-135M, the cost is {fmean(r.figures["pretrained"]["percents"]):.1f} % of a
        step{verdict}. The waits include work that a job without a journal does too: building the
        batch, and probing each engine before the seal, unless it has just sent a token. No
        timer separates the journal's writes during generation from rollout's other work, so the
        last column adds all of rollout's CPU time. Neither figure includes the disk's latency for
        those writes, the events and traces that other roles write, or effects on CPU caches.""",
        """`--part partials` measures the cost of journaling unfinished responses. In a separate run
        on two cores (recorded in commit 7dc1a181, without a result file), with 64 samples of 400
        tokens, rollout and serving used 7 µs of CPU time per token with
        `recovery.partial_interval_tokens` at 0 (off), 10 at 256, 16 at 64 and 31 at 16. The tiny
        model's engines used about 300. `--part streaming` measures the cost of
        `rollout.stream_interval_tokens`.""",
    ]
