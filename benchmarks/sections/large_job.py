"""Sections on the largest recipe: its weight updates, its faults, and who moves an export."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table, span


def large_job(r: Result) -> list[str]:
    before, after = r.figures["before"], r.figures["after"]
    rates = {name: f"{value / 1e9:g}" for name, value in r.figures["rates"].items()}
    rows = [
        [part, how, f"{before[how][part]:.1f}", f"{seconds:.1f}"]
        for how in after
        for part, seconds in after[how].items()
    ]
    totals = (sum(sum(parts.values()) for parts in side.values()) for side in (before, after))
    rows.append(["the whole update", "sum", *(f"{seconds:.1f}" for seconds in totals)])
    return [
        """This is one weight update of `qwen3_235b_a22b_math.toml`: 64 ranks on 8 nodes publish
        470 GB to four engines on 16 other nodes. The control work is *measured*, as the CPU time of
        the real trainer's first rank, serving and 24 weight servers on the real manifest. No
        weights move, so their times are *calculated*. "Before" is commit 13098dc6, in which each
        request carried the manifest, nodes committed in turn, and a transfer used at most two
        ports.""",
        "\n".join(markdown_table(["part", "how", "before, s", "after, s"], rows)),
        f"""The control work takes {r.value("control_s"):.1f} s ({r.verdict("control_s")}), and the
        whole update {r.value("update_s"):.1f} s ({r.verdict("update_s")}). Both are sums, although
        a node's work overlaps the transfer. A node with engines needs
        {r.value("calculated_shared_memory_gb"):.0f} GB of shared memory.""",
        f"""The calculation assumes {r.figures["rates"]["PORTS"]} RDMA ports of {rates["PORT"]} GB/s
        for each node, {rates["HASH"]} GB/s for each of eight hashing threads, and
        {rates["RANK_COPY"]} GB/s between shared memory and each GPU. Both columns assume that
        `weights.ucx_devices` names all ports; the default is TCP. Nothing has run on such hardware.
        A job's first two updates take minutes, because they allocate and register the buffers.""",
    ]


def large_job_faults(r: Result) -> list[str]:
    f = r.figures
    rows = [[fault, f"{seconds:,}"] for fault, seconds in f["back_s"].items()]
    return [
        f"""The 235B recipe runs on 32 scripted nodes with the default time limits, and loses three
        nodes and a weight server in {f["steps"]} steps and {f["took_s"] / 60:.0f} minutes. The
        head's roles, the weight servers and the manifest are real. No weights move; ranks and
        engines wait as long as `benchmarks/real_size/large/rates.py` implies. An engine starts in
        600 s and a trainer in 180 s, a new node comes after 120 s, a heal takes 113 s and a save
        282 s. The batch is smaller than the recipe's, so a step takes 90 s.""",
        "\n".join(markdown_table(["lost", "back at work after, s"], rows)),
        f"""Healthy parts that restarted: {r.value("healthy_restarts")}. Parts missing at the end:
        {r.value("missing_at_the_end")}. Problems in the ledger: {r.value("ledger_problems")}. No
        node used more than {f["shared_memory_gb"]} GB of shared memory.""",
    ]


def large_job_export(r: Result) -> list[str]:
    cases = list(r.figures)

    def values(aim: str) -> list[float]:
        return [r.value(f"{case}: {aim}") for case in cases]

    head, engine = (
        span((100 * share for share in values(f"share that {host} moves")), ".2f")
        for host in ("the head", "the engine's host")
    )
    return [
        f"""A real job on Ray exports SmolLM2-135M ({r.figures["calm"]["export_bytes"] / 1e6:.0f}
        MB) from two trainer hosts, which are Linux namespaces. It does so once into one file, and
        once into three, with a kill of the replica group while it writes. During the export, the
        head moves {head} % of that many bytes, and the engine's host {engine} %. That counts all
        their network traffic, reads and writes, including Ray's own. Files or tensors that differ
        from `torchtitan export` of the checkpoint: {sum(values("files and tensors"))}."""
    ]
