"""Unsupported TorchTitan sections and keys, mostly from 0.2, with their replacements."""

from __future__ import annotations

_QUANTIZE = (
    "quantized training is untested; remove it, or give a registry function a model_spec that "
    "keeps the model's parameters and architecture (docs/reference/configuration.md)"
)
_REMOVED = "TorchTitan 0.3 has no equivalent; remove it"
_MODULE = "select your own module with job.module and job.config"
_EVALUATION = "configure evaluation with rl.eval_prompts and rl.eval_interval"
_PROMPTS = "set data.path or rl.data_source"
_LOADER = "batches come from the journal, so there is no data loader to configure"

RETIRED: dict[str, str] = {
    "experimental": _MODULE,
    "validation": _EVALUATION,
    "validator": _EVALUATION,
    "memory_estimation": _REMOVED,
    "float8": _QUANTIZE,
    "mx": _QUANTIZE,
    "quantize": _QUANTIZE,
    "override": "TorchTitan's fault-tolerant trainer ignores overrides; use a registry function",
    "dataloader": _LOADER,
    "job.print_config": "use debug.print_config",
    "job.save_config_file": "use debug.save_config_file",
    "job.custom_config_module": _MODULE,
    "model.tokenizer_path": "use model.hf_assets_path",
    "model.converters": _QUANTIZE,
    "model.print_after_conversion": _QUANTIZE,
    "optimizer.early_step_in_backward": _REMOVED,
    "training.dataset": _PROMPTS,
    "training.dataset_path": _PROMPTS,
    "training.dataloader": _LOADER,
    "training.seed": "use rl.seed",
    "training.deterministic": "use debug.deterministic",
    "parallelism.disable_loss_parallel": _REMOVED,
    "parallelism.enable_async_tensor_parallel": "use compile.enable_async_tensor_parallel",
    "parallelism.enable_compiled_autograd": _REMOVED,
    "parallelism.pipeline_parallel_split_points": "there is no pipeline parallelism; remove it",
    "parallelism.pipeline_parallel_expert_parallel_overlap": _REMOVED,
    "parallelism.context_parallel_rotate_method": _REMOVED,
    "parallelism.expert_tensor_parallel_degree": _REMOVED,
    "parallelism.expert_parallel_comm_backend": _REMOVED,
    "activation_checkpoint.selective_ac_option": (
        "selective checkpointing is always per operator in TorchTitan 0.3; remove it"
    ),
    "activation_checkpoint.per_op_sac_force_recompute_mm_shapes_by_fqns": (
        "use activation_checkpoint.force_recompute_mm_shapes_by_fqns"
    ),
    "activation_checkpoint.early_stop": _REMOVED,
    "checkpoint.enable_ft_dataloader_checkpoints": (
        "the journal stores the position in the data; remove it"
    ),
    "checkpoint.model_weights_only": "use checkpoint.last_save_model_only",
}

DELETED = {
    "rollout.router": "remove it. The built-in router serves every job",
    "rl.max_reward_failures": (
        'remove it. If the model makes your code fail, set environment.error_reward = "lowest"'
    ),
    "fault_tolerance.connect_timeout_s": (
        "remove it. For more than 20 s, raise fault_tolerance.heartbeat_timeout_ms"
    ),
    "fault_tolerance.heartbeat_interval_ms": (
        "remove it. To allow a longer silence, raise fault_tolerance.heartbeat_timeout_ms"
    ),
    "fault_tolerance.quorum_tick_ms": (
        "remove it. To wait longer for late groups, raise fault_tolerance.join_timeout_ms"
    ),
    "rollout.engine_max_restarts": (
        "write recovery.role_max_restarts, which does not count an engine's first start"
    ),
    "rollout.engine_restart_window_s": "write recovery.role_restart_window_s",
    "recovery.regenerate_batches": "remove it. A resume generates outdated samples again by itself",
    "recovery.inprocess_max_restarts": "write recovery.role_max_restarts",
    "recovery.autoresume": "write recovery.adlr_autoresume",
    "recovery.autoresume_interval": "write recovery.adlr_autoresume_interval",
}
"""This package's own keys that are gone."""

RENAMED_CHOICES = {"nixl": "memory"}
"""A former choice of a key -> its name today."""

_OF_RUN = "To resume a run that began with it, only remove it"
DELETED_PLUGINS = {
    "torchtitan_rl_ft.rollout.tasks.math:MathProblems": f"set data.path instead. {_OF_RUN}",
    "torchtitan_rl_ft.rollout.tasks.math:MathReward": 'write "math"',
}


def retired(path: str) -> str | None:
    """The error for a retired section or `section.key`, else None."""
    section = path.partition(".")[0]
    if path in DELETED:
        return f"{path} no longer exists: {DELETED[path]}"
    if section in RETIRED:
        return f"TorchTitan's [{section}] is not supported: {RETIRED[section]}"
    if path in RETIRED:
        return f"TorchTitan's {path} is not supported: {RETIRED[path]}"
    return None
