"""The section on semi-synchronous training over a slow link."""

from __future__ import annotations

from statistics import fmean
from typing import Any

from benchmarks.report import margin
from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table

NOISE = """A ratio above 1 is noise: the time to generate and train varies more between commits than
    the slow link adds."""


def semi_sync(r: Result) -> list[str]:
    return [
        *_jobs(r),
        """The hosts are namespaces that share the cores and the run folder, and the link adds no
        latency. A slow processor hides more of the exchange: faster devices need a faster link, or
        more inner steps, for the same ratios.""",
        *_exchange(r.figures),
    ]


def semi_sync_8bit(r: Result) -> list[str]:
    return [
        """This run of [semi_sync](#semi_sync) exchanges 8-bit values, as the benchmark does at the
        commit below, and includes plain training. It is from another processor, so the two sections
        do not show what 4 bits gain over 8.""",
        *_jobs(r),
    ]


def _jobs(r: Result) -> list[str]:
    f, arms = r.figures, r.figures["arms"].values()
    rows = [
        ("commits measured", *(len(arm["windows"]) for arm in arms)),
        ("samples per commit", *(arm["windows"][0]["samples"] for arm in arms)),
        ("samples per second", *(f"{arm['samples_per_s']:.2f}" for arm in arms)),
        ("MB per commit, both directions", *(f"{arm['link_bytes'] / 1e6:,.0f}" for arm in arms)),
        *(
            (f"{part}, s", *(f"{arm['parts_s'][part]:.1f}" for arm in arms))
            for part in next(iter(arms))["parts_s"]
        ),
    ]
    kind, versus_plain = f"{f.get('bits', 8)}-bit", ""
    if "versus_plain" in r.aims:
        versus_plain = f"""It has {r.value("versus_plain"):.2f} times the throughput of plain
        training on the slow link ({r.verdict("versus_plain")})."""
    return [
        f"""{f["model"]} trains on two hosts, each with a replica group and an engine. At
        {f["mbit_per_s"]} Mbit/s, {kind} DiLoCo with {f["inner_steps"]} inner steps keeps
        {r.value("kept"):.2f} of its throughput on an unlimited link ({r.verdict("kept")}).
        {NOISE if r.value("kept") > 1 else ""} {versus_plain}""",
        "\n".join(markdown_table(("", *f["arms"]), rows)),
        f"""One DiLoCo job alternates between the two link speeds, so the commits at each speed have
        different samples. If generating and training are counted as equally long at both speeds,
        DiLoCo keeps {r.value("kept_at_equal_compute"):.2f} ({r.verdict("kept_at_equal_compute")}).
        The table counts all bytes that crossed the link after the first commit, of which
        {r.value("weight_bytes_on_link") / 1e6:,.0f} MB were weights for the engines.""",
    ]


def _exchange(figures: dict[str, Any]) -> list[str]:
    rows = []
    for bits, arm in figures.get("exchange", {}).items():
        seconds, megabytes = arm["seconds"], fmean(arm["link_bytes"]) / 1e6
        took = f"{fmean(seconds):.2f} ± {margin(seconds):.2f}"
        floor_s = 8 * megabytes / 2 / figures["mbit_per_s"]
        rows.append((bits, f"{megabytes:,.0f}", took, f"{floor_s:.2f}"))
    head = ("bits", "MB, both directions", "seconds", "seconds at the link's full rate")
    text = "The exchange alone, with random values of the model's sizes on the slow link:"
    return [text, "\n".join(markdown_table(head, rows))] if rows else []
