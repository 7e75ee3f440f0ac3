"""The text of BENCHMARKS.md: for each benchmark, its method and main figures in words.

Every measured number comes from the result file. A section is a list of paragraphs and tables;
pages.py adds the missed aims, the command, the commit and the hardware.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks.live import tables as live

ROUNDING = 1e-9
"""Smaller magnitudes are shown as 0."""


@dataclass(frozen=True)
class Result:
    """The content of one result file."""

    data: dict[str, Any]

    @property
    def figures(self) -> dict[str, Any]:
        return self.data.get("figures", self.data)

    @property
    def aims(self) -> dict[str, dict[str, Any]]:
        return self.data.get("aims", {})

    def value(self, aim: str) -> float:
        """The measured value of the aim whose name starts with `aim`."""
        return next(a["value"] for name, a in self.aims.items() if name.startswith(aim))

    def verdict(self, aim: str, unit: str = "") -> str:
        found = self.aims[aim]
        return f"aim: {number(found['aim'])}{unit}, {'met' if found['met'] else '**missed**'}"

    def records(self, table: int) -> list[dict[str, Any]]:
        found = self.data["tables"][table]
        return [dict(zip(found["head"], row, strict=True)) for row in found["rows"]]

    def commits(self) -> str:
        """The commits that the file itself names. The soak's parts can run at different ones."""
        return ", ".join(sorted({part["commit"] for part in self.data.get("parts", {}).values()}))

    def transports(self) -> str:
        """The weight transports that the jobs used, if recorded."""
        jobs = [*self.data.get("arms", []), self.figures]
        return ", ".join(sorted({job["transport"] for job in jobs if job.get("transport")}))


def number(value: float) -> str:
    if float(value).is_integer() or abs(value) < ROUNDING:
        return f"{round(value)}"
    return f"{value:.4g}"


def markdown_table(head: Sequence[str], rows: Sequence[Sequence[Any]]) -> list[str]:
    lines = [head, ["---"] * len(head), *rows]
    return ["| " + " | ".join(str(c).replace("|", "\\|") for c in line) + " |" for line in lines]


def _count(n: int, noun: str) -> str:
    return f"{n:,} {noun}{'' if n == 1 else 's'}"


def _span(values: Iterable[float], form: str) -> str:
    ordered = sorted(values)
    return " to ".join(dict.fromkeys(format(v, form) for v in (ordered[0], ordered[-1])))


def _added_s(r: Result) -> list[float]:
    return [float(row["added s"]) for row in r.records(0)]


def replica_loss_headline(r: Result) -> str:
    return f"the other groups lose at most {max(_added_s(r)):.2f} s."


def replica_loss(r: Result) -> list[str]:
    added, layouts = _added_s(r), {row["layout"] for row in r.records(0)}
    return [
        f"""A trainer group gets SIGKILL as it enters a phase of its step, with default timeouts.
        The cost is the survivors' longest interval between commits, less the median before the
        kill. Over {len(added)} kills in {len(layouts)} layouts of groups and ranks, the median
        cost is {statistics.median(added):.2f} s."""
    ]


def host_loss_headline(r: Result) -> str:
    f = r.figures
    ours, theirs = ((x["stall_s"] for x in f[arm]["losses"]) for arm in ("recovery", "restart"))
    return f"""training stalls for {_span(ours, ".0f")} s, against {_span(theirs, ".0f")} s with a
        job restart: at most {r.value("stall_ratio"):.2f} times as long
        ({r.verdict("stall_ratio")})."""


def host_loss(r: Result) -> list[str]:
    f = r.figures
    recovery, restart = f["recovery"], f["restart"]
    rows = [
        [", ".join(ours["roles"]), f"{ours['stall_s']:.1f}", f"{theirs['stall_s']:.1f}", f"{x:.2f}"]
        for ours, theirs, x in zip(recovery["losses"], restart["losses"], f["ratios"], strict=True)
    ]
    head = ["roles on the lost host", "stall with recovery, s", "with a restart, s", "ratio"]
    settings = ", ".join(f"`{key} = {value}`" for key, value in f["settings"].items())
    return [
        f"""Hosts of a Ray cluster, which are namespaces of one machine, lose power one after the
        other. The job is `rl_ft.toml` with {settings}. It either replaces the lost roles, or ends
        and resumes on a new cluster. A restart is charged {f["detection_s"]:g} s for the detection
        (`cluster.node_timeout_s`), and nothing for a queue or for starting Ray. The stall is the
        longest gap between commits, less the usual step of {recovery["step_s"]:.1f} s.""",
        "\n".join(markdown_table(head, rows)),
        f"""Recovery lost {recovery["samples"]["lost"]:,} of {recovery["samples"]["accepted"]:,}
        accepted samples. The restarts keep the journal, and lost {restart["samples"]["lost"]:,}.
        All hosts share the machine's cores, which slows down a restart, and the survivors while a
        replacement starts. A result with two losses comes from `--quick`.""",
    ]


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
        of {_span((row["step_s"] for row in r.figures["rows"]), ".0f")} s. Every engine installs a
        version, is probed and streams its share of the samples. Every 8 engines have a weight
        server. The aim is that the time per engine does not grow.""",
        "\n".join(markdown_table(head, rows)),
        """The roles are the real ones, including the polling of every place. Engines, weight
        servers and the trainer are scripted, and Ray is replaced by calls over a socket. Ray's own
        CPU time and the lighthouse's are therefore not included. The supervisor's time includes
        watching a local process for each engine, which a cluster's head does not have. A mean of 3
        steps comes from `--quick`.""",
    ]


REPLACEMENTS = {
    "spare": "with a warm standby",
    "from_rollout": "with a standby in an engine's slot",
    "inprocess": "with an in-process restart after a failed step",
    "cold": "with a new process",
    "job_kept": "with a job restart that keeps the engines",
    "job": "with a full job restart",
}


def trainer_recovery(r: Result) -> list[str]:
    medians = r.figures["medians_s"]
    times = ", ".join(
        f"{medians[a]:.1f} s {how}" for a, how in REPLACEMENTS.items() if a in medians
    )
    return [
        f"""Time from killing one of two groups to its replacement's first commit
        ({_count(r.figures["repeats"], "run")} each): {times}. A restarted job is timed until any
        group commits."""
    ]


def engine_recovery(r: Result) -> list[str]:
    f = r.figures
    return [
        f"""An engine is killed under load. Its slot serves the current version again after
        {statistics.median(f["promoted_s"]):.1f} s with a standby engine and
        {statistics.median(f["replaced_s"]):.1f} s without (medians of
        {len(f["replaced_s"])} kills)."""
    ]


def detection(r: Result) -> list[str]:
    f = r.figures
    return [
        f"""Real and fake engines are probed every {f["interval_s"]:g} s with a timeout of
        {f["timeout_s"]:g} s, through {f["faults"]} faults and {f["innocents"]} harmless cases such
        as overload. Precision is {f["precision"]:.2f} and recall {f["recall"]:.2f}. The median exit
        is detected in {f["exits"]["median_s"]:.1f} s, the median hang in
        {f["hangs"]["median_s"]:.1f} s."""
    ]


def _short_load(r: Result) -> dict[str, live.Row]:
    return {row.name: row for row in live.rows(r.data["arms"]) if row.load == "short"}


def ettr_live_headline(r: Result) -> str:
    rows = _short_load(r)
    restart = max(rows[name].strict for name in live.BASELINES if name in rows)
    return f"""with a trainer killed every ten steps and a warm standby,
        {100 * rows[live.OURS].strict:.0f} % of trainer and engine time is useful,
        against {100 * restart:.0f} %
        with job restarts and {100 * rows["no_fault"].strict:.0f} % without faults."""


STRATEGIES = {
    "no_fault": "no faults",
    live.OURS: "warm standby",
    "role_isolated/trainers/cold": "new process",
    live.BASELINES[0]: "job restart, saving every step",
    live.BASELINES[1]: "job restart, saving every 5",
}


def ettr_live(r: Result) -> list[str]:
    rows = _short_load(r)
    cells = [
        (label, f"{row.strict:.2f}", f"{row.paper:.2f}", f"{row.wall_s:.0f}", row.samples_lost)
        for name, label in STRATEGIES.items()
        if (row := rows.get(name))
    ]
    head = ("recovery", "strict ETTR", "paper ETTR", "seconds", "samples lost")
    ours = rows[live.OURS]
    return [
        f"""Async jobs with two groups and two engines run {ours.steps} steps of {ours.step_s:.1f} s
        ({_count(len(ours.seeds), "seed")}). Each gets the same trace: one trainer kill per ten
        steps. A job restart loses the rollouts since its checkpoint and pays nothing for
        scheduling. Standbys do not count in [ETTR](docs/ettr.md).""",
        "\n".join(markdown_table(head, cells)),
    ]


def soak_headline(r: Result) -> str:
    findings = r.value("findings of samples")
    samples = (
        "no sample was" if findings == 0 else f"**{findings} audit findings** say samples were"
    )
    return f"""under {r.value("faults that hit")} kills, freezes and network faults, {samples} lost
        or trained twice."""


def soak(r: Result) -> list[str]:
    jobs = [part for part in r.data["parts"].values() if "faults" in part]
    blocks = []
    if jobs:
        blocks.append(
            f"""Seeded faults hit every role of {_count(len(jobs), "job")} in sync, async and
            semi-sync mode; {sum(job["overlapping"] for job in jobs)} faults began before the first
            commit after an earlier one.
            A job whose supervisor is killed is resubmitted. Jobs that ended
            early: {r.value("jobs that ended early")}. Hangs: {r.value("hangs")}. Leftover
            processes, ports and shared memory: {r.value("processes, ports")}. The longest stall was
            {max(job["longest_stall_s"] for job in jobs):.0f} s."""
        )
    if marks := r.data["parts"].get("growth", {}).get("marks"):
        early, late = marks
        disk_mb = sum(late["disk_mb"].values()) - sum(early["disk_mb"].values())
        blocks.append(
            f"""From step {early["step"]:,} to {late["step"]:,} of a job without faults, step time
            changes by {100 * (r.value("step time ratio") - 1):+.0f} %, a role's memory by at most
            {100 * (r.value("largest memory ratio") - 1):+.0f} %, and the job's files by
            {disk_mb:+.0f} MB."""
        )
    return blocks


def train_throughput_headline(r: Result) -> str:
    return f"""a training step takes {r.value("large/added_percent"):.1f} % longer than in plain
        TorchTitan ({r.verdict("large/added_percent", " %")})."""


def train_throughput(r: Result) -> list[str]:
    f = r.figures
    return [
        f"""One replica group, with torchft, ledger and guards, alternates with TorchTitan's base
        trainer on the same model, rows and loss. It adds {f["small/added_ms"]:.0f} ms to a step of
        {f["small/plain_ms"]:.0f} ms, and {f["large/added_ms"]:.0f} ms to one of
        {f["large/plain_ms"]:,.0f} ms. Publishing and waiting for batches are excluded."""
    ]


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


def _speeds(r: Result, column: str) -> str:
    return _span((float(row[column]) for row in r.records(0) if row[column]), ".2f")


def weight_sync_headline(r: Result) -> str:
    small, large = r.records(0)[0], r.records(0)[-1]
    return f"""a verified copy between two servers on one host runs at {large["hop to socket"]}
        times the speed of a plain socket at {int(large["MB"]):,} MB, and {small["hop to socket"]}
        times at {int(small["MB"]):,} MB ({r.verdict("hop_to_socket_at_worst_size")})."""


def weight_sync(r: Result) -> list[str]:
    receivers = " ".join(map(str, sorted({int(row["receivers"]) for row in r.records(1)})))
    speeds = ", ".join(f"{row['hop to socket']} at {int(row['MB']):,} MB" for row in r.records(0))
    stall = r.figures["stall"]
    return [
        f"""Versions move between weight servers on one host (`--receivers {receivers}`). Receivers
        verify every byte; the baselines verify nothing. A hop's speed as a multiple of a socket's
        is {speeds}. At small sizes, its two HTTP requests and its thread switches dominate. Forced
        onto TCP, a hop has
        {_speeds(r, "tcp hop to socket")} times a socket's speed. Publishing
        {stall["megabytes"]:,} MB stalls the trainer for
        {r.value("stall_to_disk") * stall["disk_s"]:.2f} s, against {stall["disk_s"]:.2f} s on
        disk."""
    ]


def weight_handover(r: Result) -> list[str]:
    large = r.figures["large"]
    return [
        f"""An engine loads {large["megabytes"]:.0f} MB from a file in shared memory, as jobs do, in
        {large["median_ms"]["from_file"]:.0f} ms. From another process's tensors it takes
        {large["median_ms"]["from_tensors"]:.0f} ms. This holds for a CPU only: on GPUs, tensors
        would be passed as CUDA IPC handles, without a copy through host memory."""
    ]


def publish_latency(r: Result) -> list[str]:
    aim, found = "bfloat16: ours / bare", r.figures["bfloat16"]
    return [
        f"""From a commit to an engine that has proved {found["gigabytes"]:.1f} GB of bfloat16
        weights takes {found["ours_s"]:.2f} s, of which the trainer waits
        {found["trainer_stall_s"]:.2f} s. A bare safetensors write to shared memory plus SGLang's
        reload takes {found["bare_s"]:.2f} s. The median ratio is {r.value(aim):.2f}
        ({r.verdict(aim)})."""
    ]


def heal_speed(r: Result) -> list[str]:
    ours, torchft = r.figures["ours"], r.figures["torchft"]
    return [
        f"""A rank fetches a state of {ours["gb"]:.1f} GB over loopback at {ours["gb_per_s"]:.2f}
        GB/s, and at {torchft["gb_per_s"]:.2f} GB/s with torchft's HTTP transport. Besides the
        state, the joiner needs {ours["joiner_extra"]:.0%} of its size in host memory, and
        {torchft["joiner_extra"]:.0%} with torchft's."""
    ]


def packed_rows(r: Result) -> list[str]:
    packed, padded = r.figures["packed"], r.figures["padded"]
    return [
        f"""Forward and backward of a random model of SmolLM2-135M's width, on one thread, with 8
        short answers per prompt. Packed rows take {packed["cpu_s"]:.1f} s and
        {packed["peak_mb"]:,.0f} MB; one sample per row takes {padded["cpu_s"]:.1f} s and
        {padded["peak_mb"]:,.0f} MB. The gradients' relative difference is
        {r.value("gradient_difference"):.0e}."""
    ]


def loss_memory(r: Result) -> list[str]:
    tokens = r.figures["computed_per_real_token"].values()
    padded = max(t["one_sample_a_row"] for t in tokens)
    return [
        f"""At a vocabulary of 151,936, the loss of a row of 9,216 tokens peaks at
        {r.figures["peak_gib"]:.1f} GiB: {r.value("bytes_per_row_logit"):.1f} bytes per logit of the
        row, or {r.value("bytes_per_answer_logit"):.1f} per logit of its 8,192 answer tokens. This
        excludes the head's gradient and the layers' activations. On 512 samples of log-normal
        lengths, 16 ranks in lockstep compute at most {r.value("computed_per_real_token"):.2f}
        tokens per real token; one sample per row would take up to {padded:.1f}."""
    ]


def semi_sync(r: Result) -> list[str]:
    arms = "; ".join(
        f"{name} {arm['bytes_per_window'] / 1000:.0f} kB, {arm['held_out_reward']:.3f}"
        for name, arm in r.figures.items()
    )
    return [
        f"""TCP bytes per window and group, and reward on 20 held-out prompts, in jobs of
        `rl_ft_semi_sync.toml`: {arms}. The streamed jobs use two fragments."""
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
    engines = _span((row["engines_us_per_token"] for row in rows), ".0f")
    return [
        f"""CPU time per token in rollout and serving when partial samples are journaled
        ({rows[0]["work"]} tokens a step): {costs}. The engines use {engines} µs."""
    ]


def data_loading(r: Result) -> list[str]:
    most = max(file["rows"] for file in r.figures["files"])
    files = [file for file in r.figures["files"] if file["rows"] == most]
    return [
        f"""A fresh process opens {most:,} rows of JSONL, JSON, CSV or Parquet in
        {_span((file["first_s"] for file in files), ".0f")} s of CPU time and at most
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


def memory_estimate(r: Result) -> list[str]:
    rows = r.figures["rows"]
    ratios = _span((row["estimated"] / row["measured"] for row in rows), ".2f")
    return [
        f"""The [estimates](docs/gpus.md#memory) of `torchtitan check` are {ratios} times the
        measured peaks of each role, in {_count(len({row["case"] for row in rows}), "job")} with
        {r.figures["model"]} on the CPU."""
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


HEADLINES: dict[str, tuple[str, Callable[[Result], str]]] = {
    "replica_loss": ("A killed trainer group", replica_loss_headline),
    "host_loss": ("A lost host", host_loss_headline),
    "soak": ("Random faults", soak_headline),
    "ettr_live": ("Effective training time", ettr_live_headline),
    "weight_sync": ("Weight transfer", weight_sync_headline),
    "train_throughput": ("Cost of fault tolerance", train_throughput_headline),
    "overhead": ("Cost of recording", overhead_headline),
}
"""By result file: the title and the text of a headline figure."""

SECTIONS: dict[str, Callable[[Result], list[str]]] = {
    section.__name__: section
    for section in (
        *(replica_loss, host_loss, trainer_recovery, engine_recovery, detection, ettr_live, soak),
        *(train_throughput, overhead, weight_sync, weight_handover, packed_rows, semi_sync),
        *(loss_memory, memory_estimate, publish_latency, heal_speed),
        *(control_plane, partials, data_loading, run_trace, simulator),
    )
}
"""By result file, in the order of the page."""
