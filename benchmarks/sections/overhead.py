"""The section on the cost of the journal and of monitoring."""

from __future__ import annotations

from benchmarks.sections.result import Result


def overhead_headline(r: Result) -> str:
    return f"""the journal and all monitoring add {r.value("added_percent"):.1f} % to a step
        ({r.verdict("added_percent", " %")})."""


def overhead(r: Result) -> list[str]:
    f = r.figures
    error = "" if f["added_error_ms"] is None else f" ± {f['added_error_ms']:.0f}"
    return [
        f"""Jobs alternate for {f["rounds"]} rounds with and without the journal, sample traces,
        numeric guards, inspector, OpenTelemetry, TensorBoard and a scrape every second. These add
        {f["added_ms"]:.0f}{error} ms to a step of {r.value("off_ms"):,.0f} ms, and
        {f["cpu_added_percent"]:.1f} % of CPU time."""
    ]
