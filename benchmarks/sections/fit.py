"""The sections of "What fits?"."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table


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
