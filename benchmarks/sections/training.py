"""Sections on the speed, memory and traffic of trainers."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, mean_of, span


def train_throughput_headline(r: Result) -> str:
    f = r.figures
    return f"""the calls to torchft and the ledger add {mean_of(f["large/percents"], ".1f")} % to a
        training step of {f["large/plain_ms"] / 1000:.1f} s, with one replica group."""


def train_throughput(r: Result) -> list[str]:
    f = r.figures
    phases = "quorum", "reduce", "commit", "report", "lighthouse"
    head = "passes and optimizer", "quorum", "coverage sum", "clip and vote", "report"
    rows = [
        (
            f"{f[f'{size}/plain_ms']:,.0f}",
            *(f"{f[f'{size}/phases_ms'][phase]:.1f}" for phase in phases),
            mean_of(f[f"{size}/percents"], ".1f"),
        )
        for size in ("small", "large")
    ]
    return [
        f"""This benchmark measures what torchft and the ledger add to a training step. One replica
        group trains on a small and on a large batch. The table has its phase timers in ms, as means
        of {len(f["large/percents"])} steps. Plain TorchTitan does the work of the first column too.
        The other columns are the cost of fault tolerance, with the lighthouse's CPU time divided
        among the cores. The coverage sum is the collective that checks that the groups covered the
        whole batch. Publishing and waiting for batches are excluded.""",
        "\n".join(markdown_table((*head, "lighthouse, CPU", "added, %"), rows)),
        """The cost includes clipping, which TorchTitan does too. It omits what runs inside the
        passes' timer: one norm of the gradients for the numeric guard, and the heartbeat threads.
        A single group exchanges no gradients; [step_profile](#step_profile) times their sum.""",
    ]


def packed_rows(r: Result) -> list[str]:
    packed, padded = r.figures["packed"], r.figures["padded"]
    return [
        f"""A random model of SmolLM2-135M's width runs forward and backward on one thread, with 8
        short answers per prompt. Packed rows take {packed["cpu_s"]:.1f} s and
        {packed["peak_mb"]:,.0f} MB; one sample per row takes {padded["cpu_s"]:.1f} s and
        {padded["peak_mb"]:,.0f} MB. The speed ratio is {r.value("speedup"):.1f}
        ({r.verdict("speedup")}). The gradients' relative difference is
        {r.value("gradient_difference"):.0e}."""
    ]


def loss_memory(r: Result) -> list[str]:
    tokens = r.figures["computed_per_real_token"].values()
    padded = max(t["one_sample_a_row"] for t in tokens)
    return [
        f"""At a vocabulary of 151,936, the loss of a row of 9,216 tokens peaks at
        {r.figures["peak_gib"]:.1f} GiB: {r.value("bytes_per_row_logit"):.1f} bytes per logit of the
        row, or {r.value("bytes_per_answer_logit"):.1f} per logit of its 8,192 answer tokens. This
        excludes the output layer's gradient and the layers' activations. On 512 samples of
        log-normal lengths, 16 ranks in lockstep compute at most
        {r.value("computed_per_real_token"):.2f} times the batch's tokens, padding included. With
        one sample per row, that would be up to {padded:.1f} times."""
    ]


def context_memory(r: Result) -> list[str]:
    head = ("heads", "checkpointing", "one rank, MiB", "each of two, MiB", "% of one rank")
    rows = [
        (
            x["heads"],
            x["checkpointing"],
            *map(round, (x["one_mib"], x["two_mib"], 100 * x["ratio"])),
        )
        for x in r.figures["rows"]
    ]
    return [
        f"""Two ranks split a row of 4,096 tokens with [context
        parallelism](docs/reference/context-parallelism.md). Their gradient differs from that of a
        single rank by at most {r.value("gradient_error"):.0e}. The table has the peak memory of all
        tensors except parameters and gradients, for two models of four layers. One has 8 query
        heads and 4 key-value heads. The other has SmolLM2's 9 and 3, which two ranks cannot divide.
        They are padded to 12 and 4, so that model saves less.""",
        "\n".join(markdown_table(head, rows)),
    ]


def memory_estimate(r: Result) -> list[str]:
    rows = r.figures["rows"]
    ratios = span((row["estimated"] / row["measured"] for row in rows), ".2f")
    return [
        f"""The [estimates](docs/reference/gpus.md#memory) of `torchtitan check` are {ratios} times
        the measured peaks of each role, in {count(len({row["case"] for row in rows}), "job")} with
        {r.figures["model"]} on the CPU."""
    ]
