"""The markers of TorchTitan's keys, whose fields this package cannot annotate."""

from __future__ import annotations

from torchtitan_rl_ft.config.markers import (
    INITIAL_LOAD,
    MUTABLE,
    NODE_FOLDER,
    OPERATIONAL,
    OUTPUT_PATH,
    SELECTS_OPTIMIZER,
    SETS_PACE,
    SHAPES_LEARNING,
    Automatic,
    Case,
    Computed,
    Condition,
    Default,
    GpuDefault,
    JobValues,
    Marker,
    Needs,
    OnlyDefault,
    Refused,
    Unused,
    unless,
    when,
)
from torchtitan_rl_ft.config.ranges import NOT_NEGATIVE, POSITIVE

LENGTH_MULTIPLE = 128


def _longest_seq_len(job: JobValues) -> int:
    longest = job.get("rollout.max_prompt_tokens") + job.get("rollout.max_response_tokens")
    return -(-longest // LENGTH_MULTIPLE) * LENGTH_MULTIPLE


_SEQ_LEN = Computed(
    f"the sum of both token limits, rounded up to a multiple of {LENGTH_MULTIPLE}", _longest_seq_len
)
_CONTEXT = "parallelism.context_parallel_degree"
_ALREADY_BALANCED = OnlyDefault("ranks divide attention by heads, which needs no balancing")
_SAVES_COLOCATED = Condition(
    "rollout.placement",
    'checkpoints and rollout.placement = "colocated"',
    lambda job: job.get("checkpoint.enable") and job.get("rollout.placement") == "colocated",
)
_NO_PIPELINE = OnlyDefault("pipeline parallelism is not supported")


def _in_modes(*modes: str) -> Refused:
    return Refused(unless("activation_checkpoint.mode", *modes))


TITAN_MARKERS: dict[str, list[Marker]] = {
    "training.global_batch_size": [
        OPERATIONAL,
        OnlyDefault("a batch has rl.groups_per_step x rl.samples_per_prompt samples"),
    ],
    "training.local_batch_size": [
        OPERATIONAL,
        MUTABLE,
        SETS_PACE,
        Default(1, Case.REAL_SIZE),
    ],
    "training.seq_len": [OPERATIONAL, MUTABLE, SETS_PACE, Default(_SEQ_LEN, Case.OWN_TASK)],
    "training.loss_chunk_tokens": [OPERATIONAL, MUTABLE],
    "training.max_norm": [SHAPES_LEARNING],
    "training.steps": [OPERATIONAL, MUTABLE],
    "training.enable_cpu_offload": [OPERATIONAL, MUTABLE],
    "training.disable_cuda_graphs": [
        OPERATIONAL,
        MUTABLE,
        Automatic(True, when("fault_tolerance.enable", True), "fault_tolerance.enable"),
        OnlyDefault("trainers use no CUDA graphs, because the shapes of micro-batches vary"),
    ],
    "training.dtype": [SHAPES_LEARNING],
    "training.mixed_precision_param": [SHAPES_LEARNING],
    "training.mixed_precision_reduce": [SHAPES_LEARNING],
    "training.gc_freq": [OPERATIONAL, MUTABLE],
    "training.gc_debug": [OPERATIONAL, MUTABLE],
    "optimizer.name": [SHAPES_LEARNING, SELECTS_OPTIMIZER],
    "optimizer.beta1": [SHAPES_LEARNING],
    "optimizer.beta2": [SHAPES_LEARNING],
    "optimizer.lr": [SHAPES_LEARNING],
    "optimizer.eps": [SHAPES_LEARNING, Unused(when("optimizer.name", "SGD"))],
    "optimizer.weight_decay": [SHAPES_LEARNING],
    "optimizer.param_groups": [SHAPES_LEARNING, SELECTS_OPTIMIZER],
    "optimizer.implementation": [OPERATIONAL],
    "optimizer.optimizer_factory_kwargs_by_name": [SHAPES_LEARNING],
    "lr_scheduler": [SHAPES_LEARNING],
    "parallelism": [OPERATIONAL, MUTABLE],
    "parallelism.tensor_parallel_degree": [SETS_PACE],
    "parallelism.pipeline_parallel_degree": [_NO_PIPELINE],
    "parallelism.module_fqns_per_model_part": [_NO_PIPELINE],
    "parallelism.pipeline_parallel_first_stage_less_layers": [_NO_PIPELINE],
    "parallelism.pipeline_parallel_last_stage_less_layers": [_NO_PIPELINE],
    "parallelism.pipeline_parallel_layers_per_stage": [_NO_PIPELINE],
    "parallelism.pipeline_parallel_schedule": [_NO_PIPELINE],
    "parallelism.pipeline_parallel_schedule_csv": [_NO_PIPELINE],
    "parallelism.pipeline_parallel_microbatch_size": [_NO_PIPELINE],
    _CONTEXT: [SETS_PACE],
    "parallelism.context_parallel_load_balancer": [_ALREADY_BALANCED],
    "parallelism.context_parallel_ptrr_mask_key": [_ALREADY_BALANCED],
    "checkpoint.enable": [OPERATIONAL, MUTABLE],
    "checkpoint.folder": [OPERATIONAL, MUTABLE, OUTPUT_PATH],
    "checkpoint.interval": [OPERATIONAL, MUTABLE],
    "checkpoint.initial_load_path": [
        SHAPES_LEARNING,
        INITIAL_LOAD,
        NODE_FOLDER,
    ],
    "checkpoint.initial_load_model_only": [
        SHAPES_LEARNING,
        INITIAL_LOAD,
        OnlyDefault("the step count and the optimizer always start afresh"),
    ],
    "checkpoint.initial_load_in_hf": [SHAPES_LEARNING, INITIAL_LOAD],
    "checkpoint.initial_load_in_hf_quantized": [SHAPES_LEARNING, INITIAL_LOAD],
    "checkpoint.last_save_model_only": [OPERATIONAL, MUTABLE],
    "checkpoint.last_save_in_hf": [OPERATIONAL, MUTABLE],
    "checkpoint.export_dtype": [OPERATIONAL, MUTABLE],
    "checkpoint.keep_latest_k": [OPERATIONAL, MUTABLE, Default(3, Case.REAL_SIZE)],
    "checkpoint.load_step": [
        OPERATIONAL,
        MUTABLE,
        OnlyDefault(
            "a run resumes from its newest checkpoint, and `torchtitan rollback RUN --to-step N` "
            "returns to an earlier one"
        ),
    ],
    "checkpoint.exclude_from_loading": [OPERATIONAL],
    "checkpoint.enable_first_step_checkpoint": [OPERATIONAL, MUTABLE],
    "checkpoint.create_seed_checkpoint": [OPERATIONAL],
    "checkpoint.load_only": [OPERATIONAL],
    "checkpoint.async_mode": [
        OPERATIONAL,
        MUTABLE,
        Automatic("async", _SAVES_COLOCATED, "colocation"),
    ],
    "checkpoint.mirror": [
        OPERATIONAL,
        MUTABLE,
        Needs("rollout.journal"),
        Unused(unless("rollout.debug_mode", "none")),
        Unused(unless("rollout.load_debug_rollout_data", "")),
    ],
    "activation_checkpoint": [OPERATIONAL, MUTABLE],
    "activation_checkpoint.mode": [
        GpuDefault("full", "to save GPU memory, except in activation_checkpoint.skip_layers")
    ],
    "activation_checkpoint.skip_layers": [_in_modes("full")],
    "activation_checkpoint.preserve_rng_state": [_in_modes("selective", "full")],
    "activation_checkpoint.determinism_check": [_in_modes("selective", "full")],
    "activation_checkpoint.debug": [_in_modes("selective", "full")],
    "activation_checkpoint.force_recompute_mm_shapes_by_fqns": [_in_modes("selective")],
    "activation_checkpoint.memory_budget": [_in_modes("memory_budget")],
    "activation_checkpoint.visualize_memory_budget_pareto": [_in_modes("memory_budget")],
    "compile": [OPERATIONAL, MUTABLE],
    "comm": [OPERATIONAL, MUTABLE],
    "comm.mode": [
        OnlyDefault("TorchTitan's dry runs cannot train a job, and torchcomms is untested")
    ],
    "comm.save_traces_folder": [OUTPUT_PATH],
    "comm.init_timeout_seconds": [Default(600, Case.REAL_SIZE)],
    "comm.train_timeout_seconds": [Default(300, Case.REAL_SIZE)],
    "metrics": [OPERATIONAL, MUTABLE],
    "metrics.save_for_all_ranks": [OnlyDefault("metrics are written once for the whole run")],
    "metrics.save_tb_folder": [OUTPUT_PATH],
    "profiling": [OPERATIONAL, MUTABLE],
    "profiling.save_memory_snapshot_folder": [OUTPUT_PATH],
    "profiling.save_traces_folder": [OUTPUT_PATH],
    "debug.seed": [SHAPES_LEARNING],
    "debug.spmd_typechecking": [
        OPERATIONAL,
        MUTABLE,
        OnlyDefault("TorchTitan's fault-tolerant trainer does not check sharding types"),
    ],
    "debug.deterministic": [OPERATIONAL],
    "debug.deterministic_warn_only": [OPERATIONAL],
    "debug.moe_force_load_balance": [
        OPERATIONAL,
        OnlyDefault("trainers would choose other experts than the engines use"),
    ],
    "debug.batch_invariant": [OPERATIONAL, OnlyDefault("TorchTitan's trainer does not support it")],
    "debug.detect_anomaly": [OPERATIONAL, MUTABLE],
    "debug.print_config": [OPERATIONAL, MUTABLE],
    "debug.save_config_file": [OPERATIONAL, OUTPUT_PATH, MUTABLE],
    "debug.enable_structured_logging": [OPERATIONAL, MUTABLE],
}
"""By "section.key", or by "section" for all its keys."""

TITAN_RANGES = {
    "training.loss_chunk_tokens": POSITIVE,
    "activation_checkpoint.skip_layers": NOT_NEGATIVE,
}
