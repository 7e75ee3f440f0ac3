"""Sections on costs that grow with engines, tokens, rows and GPUs."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table, span


def control_plane(r: Result) -> list[str]:
    roles = ("serving", "rollout", "supervisor", "total")
    head = ["engines", "samples per step", *(f"{role}, ms" for role in roles), "per engine, ms"]
    rows = [
        [
            row["engines"],
            f"{row['samples']:,}",
            *(f"{row['cpu_ms'][role]:,.0f}" for role in roles),
            f"{row['cpu_ms']['total'] / row['engines']:.1f}",
        ]
        for row in r.figures["rows"]
    ]
    return [
        f"""The CPU time of the head's roles for one step, as the mean of {r.figures["steps"]} steps
        of {span((row["step_s"] for row in r.figures["rows"]), ".0f")} s. Every engine installs a
        version, is probed and streams its share of the samples. Every 8 engines have a weight
        server. The aim is that the time per engine does not grow.""",
        "\n".join(markdown_table(head, rows)),
        """The roles are the real ones, including the polling of every place. Engines, weight
        servers and the trainer are scripted, and Ray is replaced by calls over a socket. Ray's own
        CPU time and the lighthouse's are therefore not included. The supervisor's time includes
        watching a local process for each engine, which a cluster's head does not have. A mean of 3
        steps comes from `--quick`.""",
    ]


def partials(r: Result) -> list[str]:
    steps = r.data["steps"]
    rows = [row for row in steps if row["work"] == steps[-1]["work"]]
    costs = ", ".join(
        f"{row['rollout_us_per_token'] + row['serving_us_per_token']:.0f} µs "
        + (
            "without"
            if row["interval_tokens"] == "off"
            else f"every {row['interval_tokens']} tokens"
        )
        for row in rows
    )
    engines = span((row["engines_us_per_token"] for row in rows), ".0f")
    return [
        f"""CPU time per token in rollout and serving when partial samples are journaled
        ({rows[0]["work"]} tokens a step): {costs}. The engines use {engines} µs."""
    ]


def data_loading(r: Result) -> list[str]:
    most = max(file["rows"] for file in r.figures["files"])
    files = [file for file in r.figures["files"] if file["rows"] == most]
    return [
        f"""A fresh process opens {most:,} rows of JSONL, JSON, CSV or Parquet in
        {span((file["first_s"] for file in files), ".0f")} s of CPU time and at most
        {max(file["private_mb"] for file in files)} MB of private memory. Reopening takes at most
        {max(file["again_s"] for file in files):.1f} s."""
    ]


def run_trace(r: Result) -> list[str]:
    whole = r.figures["trace"]["whole"]
    return [
        f"""Tracing adds {r.value("us more per prompt group"):.0f} µs to a prompt group of 16
        samples. `torchtitan report --trace` converts {r.figures["samples"]:,} generated samples in
        {whole["took_s"]:.1f} s and {whole["peak_mib"]:.0f} MiB."""
    ]


def simulator(r: Result) -> list[str]:
    f = r.figures
    gpus = max(row["gpus"] for row in f["scales"])
    ettr = {
        row["strategy"]: f"{row['paper']['mean']:.2f}"
        for row in f["scales"]
        if (row["gpus"], row["rate"], row["engine_rate_share"]) == (gpus, "3.8", 1.0)
    }
    met = sum(target["verdict"] == "met" for target in f["targets"])
    return [
        f"""[Simulated](docs/simulator.md), with {f["seeds"]} seeds: at {gpus:,} GPUs and 3.8
        failures per 1,000 machine-days, paper ETTR is {ettr["full_restart"]} with job restarts,
        {ettr["role_isolated"]} with role restarts and {ettr["role_isolated, groups"]} with replica
        groups too. The simulator matches {met} of {len(f["targets"])} published figures, partly by
        fitting, and `ettr_live` within {r.value("live runs"):.1f} points."""
    ]
