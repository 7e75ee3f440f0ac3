"""The log-prob gap of experts in bfloat16, with and without replayed routes.

    python -m benchmarks.routing_gap [--out FILE] [--section.key value]

Two whole jobs train a small random Qwen3-MoE, one with `rl.routing_replay` and one without. Engine
and trainer both compute in bfloat16, with different kernels, so they choose other experts for some
tokens. The gap is `logprob_diff/mean`: the mean absolute difference of their log-probs. The weights
barely change, so that both jobs sample from the same model. Further arguments go to the jobs.

The aim is that the gap is smaller with the engine's routes, in every step.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from statistics import fmean

from benchmarks import report
from benchmarks.common.learning import example_job
from benchmarks.report import Aim
from benchmarks.sync_vs_async import CONFIG

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.models.tiny import TinySpec, tiny_model_files

STEPS, QUICK_STEPS = 4, 2
JOB = (
    "--fault_tolerance.replica_groups 1 --rollout.engines 1 --rl.groups_per_step 8 "
    "--rl.samples_per_prompt 4 --rl.eval_prompts 0 --rl.mode sync --rl.skip_zero_gradient false "
    "--rollout.max_prompt_tokens 8 --rollout.max_response_tokens 24 --optimizer.lr 1e-9 "
    "--model.flavor hf --training.mixed_precision_param bfloat16 "
    '--rollout.engine_args ["--dtype=bfloat16"]'
)
MODEL = {
    "vocab_size": 16,
    "hidden_size": 64,
    "moe_intermediate_size": 32,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "num_experts": 32,
    "num_experts_per_tok": 4,
    "norm_topk_prob": True,
    "max_position_embeddings": 512,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
ARMS = {"without": "false", "with": "true"}


def make_model(folder: Path) -> None:
    """Write a random model whose matrices keep the size of their inputs. With transformers' own
    initialization, the experts would hardly affect the log-probs."""
    import torch
    from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM

    torch.manual_seed(0)
    model = Qwen3MoeForCausalLM(Qwen3MoeConfig(**MODEL))
    for parameter in model.parameters():
        if parameter.dim() > 1:
            torch.nn.init.normal_(parameter, std=parameter.shape[-1] ** -0.5)
    model.bfloat16().save_pretrained(folder)
    for name, data in tiny_model_files(0, TinySpec()).items():
        if name.startswith("tokenizer"):
            (folder / name).write_bytes(data)


def gaps_of(folder: Path, arguments: list[str]) -> list[float]:
    """Run one job, and return the gap of each step."""
    run = example_job.run(folder, arguments, config=CONFIG)
    if run.problems:
        raise SystemExit(f"the job has failed: {'; '.join(run.problems)}")
    rows = map(json.loads, RunFolder(folder / "run").metrics.read_text().splitlines())
    return [row["logprob_diff/mean"] for row in rows if "logprob_diff/mean" in row]


def main() -> int:
    args, overrides = report.options(__doc__).parse_known_args()
    shared = [*JOB.split(), "--training.steps", str(QUICK_STEPS if args.quick else STEPS)]
    gaps = {}
    with tempfile.TemporaryDirectory(prefix="routing-gap-") as scratch:
        make_model(model := Path(scratch) / "model")
        for arm, replay in ARMS.items():
            own = "--model.hf_assets_path", str(model), "--rl.routing_replay", replay
            gaps[arm] = gaps_of(Path(scratch) / arm, [*shared, *own, *overrides])
            print(f"{arm:8} the engine's routes:", *(f"{gap:.4f}" for gap in gaps[arm]))
    ratios = [a / b for a, b in zip(gaps["with"], gaps["without"], strict=True)]
    means = {arm: fmean(steps) for arm, steps in gaps.items()}
    figures = {"arguments": [*shared, *overrides], "model": MODEL, "gaps": gaps, "means": means}
    aims = {"largest_gap_ratio": Aim(max(ratios), 1.0)}
    return report.finish("routing_gap", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
