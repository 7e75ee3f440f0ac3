"""The memory and CUDA calls of each GPU recipe, traced without a GPU.

    python -m benchmarks.gpu_traces [--quick] [--verify] [--out FILE]

One rank of each job runs two steps at its real size on the null GPU (tests/support/null_gpu), whose
kernels do nothing. Its samples have 90 to 100 % of the greatest length. The guide's job trains its
whole batch, and the others two micro-batches for each update. The counts are of the second step,
or with images of a third. tests/cuda/test_traced_recipes.py holds three stored peaks.

Aims: `torchtitan check` estimates 0 to 10 % more than the traced peak, every job fits its GPU, and
the guide's step has under 500 synchronizations.
"""

from __future__ import annotations

import sys
from typing import Any

from benchmarks.report import Aim, finish, options
from benchmarks.sections.text import markdown_table

from null_gpu.trace import GIB, Case, Trace, trace

LORA = "--lora.rank=16 --rollout.max_prompt_tokens=512 --rollout.max_response_tokens=512"
IMAGES = "qwen2_5_vl_3b_lora_1gpu.toml"
RECIPES = {
    "qwen3_235b_a22b_math.toml": "qwen3-235b-a22b 8 80",
    "qwen3_32b_math.toml": "qwen3-32b 8 80",
    "qwen3_30b_a3b_math.toml": "qwen3-30b-a3b 8 80",
    "qwen3_5_35b_a3b_math.toml": "qwen3.5-35b-a3b 8 80",
    "glm_4_7_flash_math.toml": "glm-4.7-flash 8 80",
    "qwen3_8b_math.toml": "qwen3-8b 8 80",
    "qwen3_4b_lora_1gpu.toml": "qwen3-4b 1 24",
    "qwen3_gsm8k_1gpu.toml": "qwen3-0.6b 1 24",
    "qwen3_gsm8k_4gpu.toml": "qwen3-0.6b 4 24",
    IMAGES: "qwen2.5-vl-3b 1 24",
}
CASES = {name: Case(f"{machine} {name}", limited=True) for name, machine in RECIPES.items()} | {
    # Its first step loads the vision tower, so the second offloads the frozen weights once more.
    IMAGES: Case(f"{RECIPES[IMAGES]} {IMAGES}", steps=3, limited=True),
    "guide": Case("qwen3-4b 8 80", rows=0, limited=True),
    "guide with Qwen3.5-4B": Case("qwen3.5-4b 8 80", limited=True),
    "Qwen3-4B with LoRA": Case(f"qwen3-4b 1 16 {LORA}", limited=True),
    "Qwen3-8B with LoRA": Case(f"qwen3-8b 1 24 {LORA}", limited=True),
}
QUICK = ("guide", "Qwen3-4B with LoRA")
COUNTERS = ("launches", "synchronizations", "to_host", "to_device", "pageable")


def figures_of(found: Trace) -> dict[str, Any]:
    if found.error:
        raise RuntimeError(f"{found.case.text}: {found.error}")
    return {
        "gpu_gib": found.case.gpu_bytes / GIB,
        "estimated_gib": found.estimated / GIB,
        "traced_gib": found.traced / GIB,
        "cache_flushes": found.cache_flushes,
        "micro_batches": len(found.micro_batches),
    } | {name: found.count(name) for name in COUNTERS}


def aims_of(jobs: dict[str, dict[str, Any]]) -> dict[str, Aim]:
    excess = [100 * (job["estimated_gib"] / job["traced_gib"] - 1) for job in jobs.values()]
    return {
        "least_excess_percent": Aim(min(excess), 0, at_most=False),
        "most_excess_percent": Aim(max(excess), 10),
        "cache_flushes": Aim(sum(job["cache_flushes"] for job in jobs.values()), 0),
        "guide_synchronizations": Aim(jobs["guide"]["synchronizations"], 499),
    }


def traces_table(jobs: dict[str, dict[str, Any]]) -> str:
    head = (
        *("job", "GPU, GiB", "estimated", "traced", "micro-batches", "launches"),
        *("synchronizations", "to the host, GB", "to the GPU", "pageable"),
    )
    rows = [
        (
            name,
            *(f"{job[key]:.1f}" for key in ("gpu_gib", "estimated_gib", "traced_gib")),
            *(f"{job[key]:,}" for key in ("micro_batches", "launches", "synchronizations")),
            *(f"{job[key] / 1e9:.2f}" for key in ("to_host", "to_device", "pageable")),
        )
        for name, job in jobs.items()
    ]
    return markdown_table(head, rows)


def main() -> int:
    args = options(__doc__, quick="only two jobs").parse_args()
    names = QUICK if args.quick else CASES
    traces = trace([CASES[name] for name in names], workers=2)
    jobs = dict(zip(names, map(figures_of, traces), strict=True))
    print(traces_table(jobs))
    return finish("gpu_traces", {"jobs": jobs}, aims_of(jobs), verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
