"""The section on the trainers that are traced on the null GPU."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table

HEAD = (
    "job",
    "GPU, GiB",
    "estimated",
    "traced",
    "micro-batches",
    "launches",
    "synchronizations",
    "to the host, GB",
    "to the GPU",
    "pageable",
)


def traces_table(jobs: Mapping[str, Mapping[str, Any]]) -> str:
    rows = [
        (
            name,
            *(f"{job[key]:.1f}" for key in ("gpu_gib", "estimated_gib", "traced_gib")),
            *(f"{job[key]:,}" for key in ("micro_batches", "launches", "synchronizations")),
            *(f"{job[key] / 1e9:.2f}" for key in ("to_host", "to_device", "pageable")),
        )
        for name, job in jobs.items()
    ]
    return "\n".join(markdown_table(HEAD, rows))


def gpu_traces(r: Result) -> list[str]:
    return [
        """This benchmark compares the estimates of `torchtitan check` with what PyTorch's CUDA
        allocator reserves, and counts the CUDA calls of a step. One trainer rank of each job runs
        at its real size on the [null GPU](docs/internals/testing.md#the-null-gpu), so it measures
        no time. The [guide's job](docs/guide/first-gpu-job.md) trains its whole batch, and the
        others two micro-batches for each update. Samples have 90 to 100 % of the greatest length,
        which is 1,024 tokens in the last two jobs.""",
        traces_table(r.figures["jobs"]),
        f"""The estimates are {r.value("least_excess"):.1f} to {r.value("most_excess"):.1f} % above
        the traced peaks. Both columns include the same allowance for memory outside the allocator,
        which only a GPU can verify. The counts are of the second step, with its publish and without
        a checkpoint. They leave out the collectives between replica groups. Each prompt of the
        Qwen2.5-VL job has its own image of 768 tokens, and its counts are of a third step.""",
    ]
