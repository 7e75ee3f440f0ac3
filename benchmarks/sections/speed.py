"""The sections of "How fast is a job?"."""

from __future__ import annotations

from collections.abc import Collection
from statistics import fmean

from benchmarks.common import step_parts
from benchmarks.common.learning.record import Run, stored_runs
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span
from benchmarks.versus_trl import figures

LOADS = {"long": "on long answers", "short": "on short answers", "lora": "with LoRA"}
"""The loads of versus_trl that the page shows."""


def _pairs(r: Result) -> dict[str, tuple[Run, Run]]:
    """Return our run and TRL's for each of LOADS that was measured."""
    both = figures.pairs(stored_runs(r.figures))
    found = {load: both[load] for load in LOADS if load in both}
    if not found:
        raise KeyError(f"a pair of runs of {' or '.join(LOADS)}")
    return found


def _speedup(ours: Run, trl: Run) -> str:
    return f"{figures.speedup(ours, trl).value:.1f}"


def headline(r: Result) -> str:
    both = _pairs(r)
    speedups = ", ".join(
        f"{_speedup(*pair)} times as fast {LOADS[load]}" for load, pair in both.items()
    )
    ours_s = fmean(figures.start_s(ours) for ours, _ in both.values())
    trl_s = fmean(figures.start_s(trl) for _, trl in both.values())
    memory = span((ours.peak_gb / trl.peak_gb for ours, trl in both.values()), ".1f")
    return f"""Compared with TRL without vLLM, SmolLM2-135M trains {speedups} (one run
        each; runs can differ by two fifths). A job starts in {ours_s:.0f} s against TRL's
        {trl_s:.0f} s, and needs {memory} times as much memory. Any lead over TRL depends
        on the processor."""


def versus_trl(r: Result) -> list[str]:
    f, both = r.figures, _pairs(r)
    rows = []
    for load, pair in both.items():
        step = pair[0].steps[-1]
        rows.append(
            (
                f"`{load}`: {step.samples} answers of {step.answer_tokens // step.samples} tokens",
                _speedup(*pair),
                *(f"{fmean(run.step_times()):.1f}" for run in pair),
                " / ".join(f"{figures.start_s(run):.0f}" for run in pair),
                " / ".join(f"{run.peak_gb:.1f}" for run in pair),
            )
        )
    head = (
        *("load", "speed: ours / TRL", "our step, s", "TRL's step, s"),
        *("start, s: ours / TRL", "peak GB: ours / TRL"),
    )
    lengths = "Every answer of a load has the same length on both sides."
    if unequal := figures.unequal_loads(stored_runs(f)):
        lengths = f"**The two sides did unequal work in `{'`, `'.join(unequal)}`.**"
    start = """A start lasts from the launch to the end of the first step, minus a usual step. A
        fast or slow first step therefore shifts it."""
    if imports_s := f.get("import_s"):
        start += f" Importing SGLang alone takes {fmean(imports_s):.0f} s."
    products = {
        0: """Both sides multiplied with MKL. On AMD processors with AVX-512, our trainers use
            oneDNN, and so does TRL's side unless `--no-trl-onednn` is given.""",
        1: "Our trainers multiplied with oneDNN, and TRL with MKL, which is torch's default.",
        2: "Both sides multiplied with oneDNN, which we turned on for TRL too.",
    }[len(f.get("onednn", ()))]
    return [
        f"""`smollm2_135m.toml`, with its journal and fault tolerance, runs against the GRPOTrainer
        of TRL {f["trl"]} without vLLM. Both have the same model, prompts, reward, batch, optimizer,
        precision and cores. {lengths} TRL has {count(f["trl_ranks"], "rank")}, and the fastest CPU
        settings that we found in single timings; `--help` lists them. `lora` trains an adapter of
        rank 16 in the layout of one GPU: our one trainer takes turns with one engine, and TRL has
        one rank.""",
        markdown_table(head, rows),
        f"""Each side ran once. A ratio of speeds can differ by two fifths between runs on the same
        kind of processor. {products} {start}""",
        *_parts_of_a_step(r),
        """**These ratios do not predict a GPU's.** We compute a prompt once per group and TRL once
        per sample, which matters most with short answers. On a CPU, TRL also applies the output
        layer to prompt positions, which it avoids on GPUs. And it uses torch's default kernels,
        while our engines have their own.""",
    ]


def _parts_of_a_step(r: Result) -> list[str]:
    """Return a table of where the time of our steps goes, if the result has that."""
    rows = []
    for load in LOADS:
        if parts := r.figures.get(f"{load}_parts_s"):
            training = "forward and backward", "clip and vote", "optimizer", "train"
            rest = [name for name in parts if name not in ("generate", *training)]
            shares = (_percent(parts, names) for names in (["generate"], training, rest))
            rows.append((f"`{load}`", *shares))
    text = """The next table divides our step, in percent. The rest mostly publishes, loads and
        verifies the weights, and sums the gradients. That work does not grow with the batch, so it
        weighs most in a short step."""
    return (
        [text, markdown_table(("load", "generation", "training", "the rest"), rows)] if rows else []
    )


def _percent(parts: step_parts.Parts, names: Collection[str]) -> str:
    return f"{fmean(step_parts.total(step_parts.percents(parts), names)):.0f}"


def weight_update(r: Result) -> list[str]:
    rates = {name: f"{value / 1e9:g}" for name, value in r.figures["rates"].items()}
    tcp = r.figures["tcp"]
    return [
        f"""In `qwen3_235b_a22b_math.toml`, 64 ranks on 8 nodes publish 470 GB to four engines on 16
        other nodes. One update takes about {r.value("update_s"):.0f} s, of which only
        {r.value("control_s"):.1f} s are **measured**: the CPU time in which the real trainer,
        serving role and weight servers arrange the transfers. The rest is **calculated**, and no
        weights move. A node with engines needs {r.value("calculated_shared_memory_gb"):.0f} GB of
        shared memory.""",
        f"""The calculation assumes {r.figures["rates"]["PORTS"]} RDMA ports of {rates["PORT"]} GB/s
        for each node, {rates["HASH"]} GB/s for each of eight hashing threads, and
        {rates["RANK_COPY"]} GB/s between shared memory and each GPU. `weights.ucx_devices` must
        name all ports. A job's first two updates take minutes, because they allocate and register
        the buffers.""",
        f"""Without RDMA, the servers send patches, and the update is **calculated** to take about
        {r.value("tcp_update_s"):.0f} s at {8 * tcp["bytes_per_s"] / 1e9:g} Gbit/s. That scales up
        the CPU time of a transfer of 0.5 GB, and assumes that all but the event loop's share
        divides evenly among {tcp["cores"]} cores.""",
    ]


def patches(r: Result) -> list[str]:
    updates = r.figures["updates"]
    rows = [
        (
            kind,
            f"{fmean(updates[kind]['bytes']) / 1e6:.1f}",
            f"{fmean(updates[kind]['seconds']):.1f}",
        )
        for kind in ("whole", "patched")
    ]
    return [
        f"""SmolLM2-135M trains at a rate of {updates["rate"]:g}, at which a step changes
        {100 * fmean(updates["changed_share"]):.1f} % of its bfloat16 weights. Two weight servers
        transfer its versions through a proxy that allows {updates["mbit_per_s"]} Mbit/s and adds a
        round trip of {1000 * updates["round_trip_s"]:.0f} ms. A patch takes
        1/{1 / r.value("share_of_bytes"):.0f} of the bytes. The times include encoding, applying
        and verifying.""",
        markdown_table(("update", "MB", "seconds"), rows),
    ]
