"""The smoke test's job: the largest layout of interest that fits the machine's GPUs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torchtitan_rl_ft.models.tiny import TinySpec

BASE_FILE = "rl_ft.toml"

WAIT_S = 1200.0
"""The limit of every wait. On GPUs, the first start compiles kernels for minutes."""

MODEL = TinySpec(
    hidden_size=256, intermediate_size=512, head_dim=64, init_std=0.05, tie_word_embeddings=True
)
"""A random Qwen3. GPU attention kernels need a head size of at least 64."""


@dataclass(frozen=True)
class SmokeLayout:
    """There is one engine, so that training cannot continue without its replacement."""

    groups: int
    ranks_per_group: int
    engine_ranks: int
    colocated: bool = False
    on_gpus: bool = True

    @classmethod
    def for_gpus(cls, count: int) -> SmokeLayout:
        if count == 0:
            return cls(2, 1, 1, on_gpus=False)
        if count < 3:
            return cls(count, 1, count, colocated=True)
        if count < 5:
            return cls(2, 1, count - 2)
        return cls(2, 2, min(2, count - 4))

    def keys(self, kind: str = "dense") -> dict[str, Any]:
        """The values that differ from BASE_FILE. The checks end the job long before its steps."""
        keys: dict[str, Any] = {
            "job.use_gpus": True,
            "model.flavor": "hf",
            "training.steps": 100_000,
            "training.local_batch_size": 8,
            "optimizer.lr": 1e-4,
            "lr_scheduler.decay_ratio": 0.0,
            "checkpoint.interval": 5,
            "fault_tolerance.replica_groups": self.groups,
            "fault_tolerance.ranks_per_group": self.ranks_per_group,
            "rl.groups_per_step": 4,
            "rl.samples_per_prompt": 8,
            "rl.kl_coef": 0.01,
            "rl.eval_prompts": 8,
            "rollout.engines": 1,
            "rollout.placement": "colocated" if self.colocated else "separate",
            "rollout.temperature": 0.8,
            "rollout.max_response_tokens": 4,
            "rollout.retain_ttl": 0,
        }
        if self.on_gpus:
            keys["job.layout"] = "auto"  # so that it compiles what the user's job would
            keys["training.mixed_precision_param"] = "bfloat16"
            keys["fault_tolerance.process_group"] = "nccl"
            keys["fault_tolerance.process_group_timeout_ms"] = 60_000  # NCCL connects slowly
            keys["rollout.engine_start_timeout_s"] = WAIT_S
            keys["rollout.health_check_timeout"] = 120.0
            # Left alone, SGLang would fill the GPU with a cache for this small model.
            keys["rollout.engine_args"] = [
                f"--tp-size={self.engine_ranks}",
                "--max-total-tokens=16384",
                "--max-running-requests=32",
                *(["--max-mamba-cache-size=160"] if kind == "recurrent" else []),
            ]
        if self.colocated:
            keys["rollout.offload"] = True  # as a large model needs
        if kind == "moe":
            keys["parallelism.expert_parallel_degree"] = self.ranks_per_group
        if kind == "lora":
            keys |= {"lora.rank": 8, "optimizer.lr": 1e-3}
        return keys
