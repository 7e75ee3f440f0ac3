"""The section on the cost of the journal and of monitoring."""

from __future__ import annotations

import statistics
from typing import Any

from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table


def overhead_headline(r: Result) -> str:
    text = f"""the journal and all monitoring add {r.value("added_percent"):.1f} % to a step
        ({r.verdict("added_percent", " %")})"""
    if "pretrained" not in r.figures:
        return f"{text}."
    return f"""{text} of a toy model, and {r.value("pretrained_added_percent"):.1f} % to a step of
        SmolLM2-135M ({r.verdict("pretrained_added_percent", " %")})."""


def overhead(r: Result) -> list[str]:
    loads = {"toy model, 1,024 samples per step": r.figures}
    if "pretrained" in r.figures:
        loads["SmolLM2-135M"] = r.figures["pretrained"]
    head = ["load", "steps per job", "step, ms", "added, %", "standard error", "added CPU time, %"]
    rows = [
        [
            name,
            f["steps_per_life"],
            f"{statistics.fmean(f['off_ms']):,.0f}",
            f"{f['added_percent']:.1f}",
            _error_percent(f),
            f"{f['cpu_added_percent']:.1f}",
        ]
        for name, f in loads.items()
    ]
    paragraphs = [
        f"""Jobs alternate for {count(r.figures["rounds"], "round")} with and without the journal,
        sample traces, numeric guards, inspector, OpenTelemetry, TensorBoard and a scrape every
        second. A difference of less than two standard errors may be noise.""",
        "\n".join(markdown_table(head, rows)),
    ]
    if roles := sorted({role for f in loads.values() for role in f.get("cpu_by_role_ms", ())}):
        rows = [[name, *(_added_cpu(f, role) for role in roles)] for name, f in loads.items()]
        paragraphs.append("Added CPU time by role, in ms per step:")
        paragraphs.append("\n".join(markdown_table(["load", *roles], rows)))
    return paragraphs


def _error_percent(figures: dict[str, Any]) -> str:
    if (error_ms := figures["added_error_ms"]) is None:
        return "unknown"
    return f"{100 * error_ms / statistics.fmean(figures['off_ms']):.1f}"


def _added_cpu(figures: dict[str, Any], role: str) -> str:
    ms = figures["cpu_by_role_ms"].get(role)
    return "" if ms is None else f"{ms['on'] - ms['off']:z,.0f}"
