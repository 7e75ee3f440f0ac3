"""What a checkpoint says of the trainers that wrote it: their layout and their model."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torchtitan.distributed import ParallelDims

from torchtitan_rl_ft.models.hf_config import config_digest, read_hf_config

if TYPE_CHECKING:
    from torchtitan_rl_ft.trainer.rl_trainer import RLFaultTolerantTrainer


def group_layout(
    config: RLFaultTolerantTrainer.Config, parallel_dims: ParallelDims
) -> dict[str, int]:
    """Degrees of a replica group, number of groups and rows of a micro-batch, by name."""
    return {
        "dp_replicate": parallel_dims.dp_replicate,
        "dp_shard": parallel_dims.dp_shard,
        "cp": parallel_dims.cp,
        "tp": parallel_dims.tp,
        "pp": parallel_dims.pp,
        "ep": parallel_dims.ep,
        "replica_groups": config.fault_tolerance.replica_groups,
        "local_batch_size": config.training.local_batch_size,
    }


def model_identity(config: RLFaultTolerantTrainer.Config) -> str:
    """A digest of the model's architecture. Raises ModelConfigError."""
    assert config.model_spec is not None
    return config_digest(read_hf_config(config.hf_assets_path), config.model_spec.flavor)
