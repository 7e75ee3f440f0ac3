"""Sections on costs that grow with engines, tokens, rows and GPUs."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table, mean_of, span


def real_size(r: Result) -> list[str]:
    load = r.figures["rows"][0]
    head = [
        "samples x tokens",
        "role",
        "longest stall, s",
        "CPU, µs per token",
        "bytes per token",
        "idle, MB",
    ]
    keys = "stall_s", "cpu_us", "bytes", "idle_mb"
    rows = [
        [f"{row['samples']:,} x {row['length']:,}", role, *(f"{row[k][role]:g}" for k in keys)]
        for row in r.figures["rows"]
        for role in row["stall_s"]
    ]
    return [
        f"""This benchmark puts the load of a large job on the roles of the head. A job with
        {load["engines"]} engines and {load["replica_groups"]} replica groups of
        {load["ranks_per_group"]} ranks resumes a journal of {load["finished_steps"]:,} steps of 8
        prompt groups, and trains one batch. The engines can generate {load["tokens_per_s"]:,.0f}
        tokens per second. All samples are in flight together, and rollout is killed after three
        quarters of the tokens. Serving splits prompt groups only from then on, because no answer
        has finished yet. Later batches are split from their start, and cost it more CPU time.""",
        "\n".join(markdown_table(head, rows)),
        f"""A stall is the slowest answer to a request that is sent ten times a second. Bytes per
        token count the peak memory above that of the idle role; the aim applies to their sum over
        the roles. An aim on growth compares the large batch with the small one. Roles falsely
        declared dead: {r.value("false_deaths")}. Problems in the ledger:
        {r.value("ledger_problems")}.""",
        """The head's roles are real. Engines, weight servers and ranks are scripted and share its
        cores. CPU times differ between runs by a tenth or more, so the timed aims need `--rounds 3`
        or more. Ray is replaced by calls over a socket, so its CPU time is not included.
        `python -m benchmarks.control_plane` runs the same job with short samples, and compares the
        CPU time of a step at 8, 64 and 256 engines.""",
    ]


def data_loading(r: Result) -> list[str]:
    most = max(file["rows"] for file in r.figures["files"])
    files = [file for file in r.figures["files"] if file["rows"] == most]
    few_paths, few_embedded, paths, embedded = r.figures["images"]
    return [
        f"""A fresh process opens {most:,} rows of JSONL, JSON, CSV or Parquet in
        {span((file["first_s"] for file in files), ".0f")} s of CPU time and at most
        {max(file["private_mb"] for file in files)} MB of private memory. Reopening takes at most
        {max(file["again_s"] for file in files):.1f} s.""",
        f"""With {few_paths["rows"]:,} and {paths["rows"]:,} images of 28 kB each, its resident
        memory peaks at {few_paths["resident_mb"]} and {paths["resident_mb"]} MB if they are files,
        and at {few_embedded["resident_mb"]} and {embedded["resident_mb"]} MB if they are in
        Parquet. Checking and copying the larger set takes
        {span((paths["first_s"], embedded["first_s"]), ".0f")} s, and reopening it at most
        {max(paths["again_s"], embedded["again_s"]):.1f} s.""",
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
        f"""The [simulator](docs/internals/simulator.md) estimates what faults cost on clusters that
        we cannot run. Over {f["seeds"]} seeds, at {gpus:,} GPUs and 3.8 failures per 1,000
        machine-days, [paper ETTR](docs/internals/ettr.md#two-definitions) is {ettr["full_restart"]}
        with job restarts, {ettr["role_isolated"]} with role restarts and
        {ettr["role_isolated, groups"]} with replica groups too. The simulator matches {met} of
        {len(f["targets"])} published figures, partly because its parameters were fitted to them. It
        predicts the ETTR of `ettr_live` within {r.value("live runs"):.1f} percentage points. Any
        aims below are published figures that it does not match."""
    ]


def waiting_rewards(r: Result) -> list[str]:
    return [
        f"""With the default settings, 256 calls of an `async` reward that waits 3 s take
        {mean_of(r.figures["many_s"], ".2f")} s, including the start of further workers. That is
        {r.value("many_over_one"):.2f} times as long as one call ({r.verdict("many_over_one")})."""
    ]
