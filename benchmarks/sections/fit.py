"""The sections of "What fits?"."""

from __future__ import annotations

from statistics import fmean

from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, mean_of


def headline(r: Result) -> str:
    jobs = r.figures["jobs"]
    small, large = jobs["Qwen3-8B with LoRA"], jobs["qwen3_235b_a22b_math.toml"]
    return f"""On a stand-in for a GPU, a trainer of Qwen3-8B with LoRA takes
        {small["traced_gib"]:.1f} of {small["gpu_gib"]:.0f} GiB for samples of 1,024 tokens. One
        rank of the recipe for Qwen3-235B takes {large["traced_gib"]:.1f} of
        {large["gpu_gib"]:.0f} GiB. `torchtitan check` estimates the memory of your own job."""


def gpu_memory(r: Result) -> list[str]:
    rows = [
        (
            f"{name} (at commit {job['commit']})" if "commit" in job else name,
            f"{job['gpu_gib']:.0f}",
            f"{job['traced_gib']:.1f}",
            f"{job['estimated_gib']:.1f}",
        )
        for name, job in r.figures["jobs"].items()
    ]
    return [
        """One trainer rank of each job runs at its real size on the [null
        GPU](docs/internals/testing.md#the-null-gpu), a stand-in whose kernels do nothing. Its peak
        is what PyTorch's CUDA allocator reserves. `guide` is the [first GPU
        job](docs/guide/first-gpu-job.md). Samples have 90 to 100 % of the greatest length, which is
        1,024 tokens in the last two jobs.""",
        markdown_table(("job", "GPU, GiB", "traced peak", "estimate"), rows),
        f"""The [estimates](docs/reference/gpus.md#memory) of `torchtitan check` are
        {r.value("least_excess"):.1f} to {r.value("most_excess"):.1f} % above the peaks. Both
        columns include the same allowance for memory outside the allocator, which only a GPU can
        verify. The engines' memory is not traced here.""",
    ]


def lora_state(r: Result) -> list[str]:
    state = r.figures["parts"]["state"]
    rows = [
        (
            what,
            *(
                f"{fmean(state[job][f'{what} bytes']) / 1e6:,.0f} MB in "
                f"{mean_of(state[job][f'{what} time'], '.2f')} s"
                for job in ("full", "lora")
            ),
        )
        for what in ("heal", "checkpoint")
    ]
    return [
        f"""A restarted replica group *heals* by copying the training state from another one. With
        LoRA, that state is only the adapter and its optimizer state, and so is a checkpoint. The
        table has the means of {count(len(state["lora"]["heal time"]), "heal")} and
        {count(len(state["lora"]["checkpoint time"]), "synchronous save")} of SmolLM2-135M.""",
        markdown_table(("", "all weights", "LoRA of rank 16"), rows),
    ]


def head(r: Result) -> list[str]:
    load = r.figures["rows"][0]
    columns = {
        "stall_s": "longest stall, s",
        "cpu_us": "CPU, µs per token",
        "idle_mb": "idle memory, MB",
        "bytes": "further bytes per token",
    }
    rows = [
        (f"{row['samples']:,} x {row['length']:,}", role, *(f"{row[c][role]:g}" for c in columns))
        for row in r.figures["rows"]
        for role in row["stall_s"]
    ]
    return [
        f"""The *head* is the one host that coordinates a job. Here its real roles serve
        {load["engines"]} scripted engines, which can generate {load["tokens_per_s"]:,.0f} tokens
        per second, and {load["replica_groups"]} scripted replica groups of
        {load["ranks_per_group"]} ranks. The job resumes a journal of {load["finished_steps"]:,}
        steps and trains one batch, during which the rollout role is killed. A stall is the slowest
        answer to a request that is sent ten times a second.""",
        markdown_table(("samples x tokens", "role", *columns.values()), rows),
        f"""Roles falsely declared dead: {r.value("false_deaths")}. Errors in the record of trained
        batches: {r.value("ledger_problems")}. CPU times differ between runs by a tenth or more, and
        leave out Ray's. Later batches cost serving more than this first one, because it then
        spreads their prompt groups over the engines from the start.""",
    ]
