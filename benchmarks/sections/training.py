"""Sections on the speed, memory and traffic of trainers."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import count, span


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


def memory_estimate(r: Result) -> list[str]:
    rows = r.figures["rows"]
    ratios = span((row["estimated"] / row["measured"] for row in rows), ".2f")
    return [
        f"""The [estimates](docs/gpus.md#memory) of `torchtitan check` are {ratios} times the
        measured peaks of each role, in {count(len({row["case"] for row in rows}), "job")} with
        {r.figures["model"]} on the CPU."""
    ]
