"""The help of TorchTitan's listed keys. Its own texts describe pre-training, where many keys act
differently. These say what a key does in our jobs, and when it is refused."""

TITAN_HELP: dict[str, dict[str, str]] = {
    "training": {
        "loss_chunk_tokens": (
            "The most tokens whose logits a rank holds at a time on a GPU. A chunk also has at "
            'most a quarter of its micro-batch. job.layout = "auto" raises it if memory is free.'
        ),
        "local_batch_size": (
            "One rank's micro-batch has room for this many times seq_len tokens. Lower it to save "
            "memory; the batch of a step stays the same."
        ),
        "seq_len": (
            "Maximum tokens in one sample, with its prompt. It must be at least "
            "rollout.max_prompt_tokens + rollout.max_response_tokens."
        ),
        "max_norm": (
            "Clip the whole gradient to this norm. To turn clipping off, use a large value, not 0."
        ),
        "steps": "Number of steps in the run. Each step trains on one batch. See also rl.epochs.",
        "enable_cpu_offload": (
            "Keep parameters, gradients and optimizer state in host memory, to save GPU memory. "
            'Refused on a CPU, and with fault_tolerance.process_group = "nccl".'
        ),
        "dtype": (
            "The dtype in which parameters, gradients and optimizer state are stored. With LoRA "
            "it applies to the frozen base, which is in bfloat16 by default if trainers and "
            "engines compute in that. In full training bfloat16 rounds most updates away at the "
            "learning rates of RL, so the model barely learns."
        ),
        "mixed_precision_param": (
            "The dtype of the forward and backward passes. On a CPU it is float32 unless you set "
            "it."
        ),
        "mixed_precision_reduce": "The dtype in which the ranks of a group sum their gradients.",
        "gc_freq": "Steps between runs of Python's garbage collector in a trainer.",
        "gc_debug": (
            "Collect garbage at every step, and warn of reference cycles that hold GPU tensors."
        ),
    },
    "optimizer": {
        "name": "Optimizer: AdamW, Adam, DistMuon or SGD.",
        "beta1": "First momentum coefficient of Adam and AdamW.",
        "beta2": "Second momentum coefficient of Adam and AdamW.",
        "lr": "Learning rate.",
        "eps": "Term added to the denominator of Adam and AdamW.",
        "weight_decay": "Weight decay.",
        "param_groups": (
            "Separate settings for parts of the model, as [[optimizer.param_groups]] tables with "
            "pattern, optimizer_name and optimizer_kwargs. A parameter belongs to the first table "
            "whose pattern, a regular expression, matches its name."
        ),
        "implementation": (
            "Which of PyTorch's implementations runs the update. fused_opt_states_bf16 also stores "
            "Adam's moments in bfloat16. SGD is never fused."
        ),
        "optimizer_factory_kwargs_by_name": (
            "Extra arguments for an optimizer's constructor, as one table for each optimizer name."
        ),
    },
    "lr_scheduler": {
        "warmup_steps": "Steps over which the learning rate rises linearly to optimizer.lr.",
        "total_steps": (
            "Length of the schedule, in steps. Later steps keep its final rate. None: "
            "training.steps."
        ),
        "decay_ratio": (
            "The last fraction of the schedule, over which the learning rate decays. 0: no decay. "
            "None: all steps after the warm-up, which is the default if you set decay_type or "
            "min_lr_factor."
        ),
        "decay_type": "Shape of the decay. Setting it turns the decay on.",
        "min_lr_factor": (
            "The learning rate at the end of the decay, as a fraction of optimizer.lr. Setting it "
            "turns the decay on."
        ),
    },
    "parallelism": {
        "data_parallel_replicate_degree": (
            "Copies of the model within one replica group. With fault tolerance, more than 1 is "
            "refused: use fault_tolerance.replica_groups."
        ),
        "data_parallel_shard_degree": (
            "Ranks over which FSDP shards the model. -1: fault_tolerance.ranks_per_group divided "
            "by the other degrees."
        ),
        "fsdp_reshard_after_forward": (
            "Whether FSDP frees a layer's gathered parameters between the forward and backward "
            "passes. never: less communication, but more memory."
        ),
        "enable_fsdp_symm_mem": (
            "Run FSDP's collectives through symmetric memory. Refused on a CPU, and on NVIDIA GPUs "
            "before compute capability 9.0."
        ),
        "tensor_parallel_degree": (
            "Ranks that split each layer's matrices. More than 1 is refused for models that train "
            "through transformers (docs/reference/models.md). It must divide the key-value heads "
            "and, on the back end spmd_types, also the vocabulary and the width of the MLP."
        ),
        "enable_sequence_parallel": (
            "With tensor parallelism, also split the activations between layers by position. "
            "training.seq_len must then be a multiple of the degree."
        ),
        "spmd_backend": (
            "How TorchTitan represents sharded tensors. LoRA needs spmd_types, and models that "
            "train through transformers refuse full_dtensor."
        ),
        "context_parallel_degree": (
            "Ranks that split the tokens of each micro-batch, so that long samples fit in memory "
            "(docs/reference/context-parallelism.md)."
        ),
        "expert_parallel_degree": (
            "Ranks over which the experts are spread (docs/reference/moe.md). It must divide both "
            "the number of experts and the ranks that share a model. More than 1 is refused for a "
            "dense model."
        ),
    },
    "checkpoint": {
        "enable": "Save checkpoints. False is refused with rollout.journal.",
        "folder": "Where checkpoints are saved. A relative path starts at the run folder.",
        "interval": "Steps between checkpoints.",
        "initial_load_path": (
            "Absolute path of a checkpoint whose weights a new run starts from. The step count and "
            "the optimizer start afresh. It is also the default KL reference, so keep it. Refused "
            "with LoRA, which starts from lora.adapter_path."
        ),
        "initial_load_in_hf": (
            "initial_load_path holds Hugging Face safetensors. You do not need this for "
            "model.hf_assets_path."
        ),
        "initial_load_in_hf_quantized": "Those safetensors are quantized.",
        "last_save_model_only": (
            "Save only the weights after the final step. Refused with rollout.journal, because the "
            "run could not be resumed. With last_save_in_hf it is accepted and ignored."
        ),
        "last_save_in_hf": (
            "Write a Hugging Face model, hf-step-N, beside the final checkpoint. export.final "
            "already writes one to RUN/export."
        ),
        "export_dtype": (
            "The dtype of exported models. If you do not set it, export.final, export.best and "
            "`torchtitan export` use the training dtype."
        ),
        "keep_latest_k": (
            "How many of the newest checkpoints to keep, not counting those of "
            "recovery.checkpoint_interval_in_mins. 0: all. 1 is refused. If you do not set it and "
            "the disk is too small, those count too, and the number falls as far as 2."
        ),
        "exclude_from_loading": (
            "Parts of a checkpoint that a resume skips: optimizer, lr_scheduler, train_state or "
            "rng. Refused with rollout.journal, except for an optimizer without state."
        ),
        "enable_first_step_checkpoint": (
            "Also save after step 1, to find problems with saving early."
        ),
        "create_seed_checkpoint": (
            "Make a single trainer rank save step 0 and exit. Refused with rollout.journal."
        ),
        "load_only": "Load checkpoints, but save none. Refused with rollout.journal.",
        "async_mode": (
            "disabled: training waits for each save. async: a thread writes a copy from host "
            "memory. async_with_pinned_mem: a process writes a copy from pinned memory; refused "
            "without GPUs."
        ),
        "mirror": (
            "An fsspec URL, such as s3://bucket/run, or a path. The run is uploaded there after "
            "each checkpoint, and a job with an empty run folder continues from it "
            "(docs/reference/mirror.md)."
        ),
    },
    "activation_checkpoint": {
        "mode": (
            "Which activations the backward pass recomputes, to save memory. selective: those of "
            "cheap operators. full: all within each layer. memory_budget: the compiler chooses, "
            "which needs compile.enable."
        ),
        "skip_layers": (
            "The last so many layers keep their activations. Unless you set the mode, "
            'job.layout = "auto" chooses as many as fit.'
        ),
        "preserve_rng_state": "Recompute with the random numbers of the forward pass.",
        "determinism_check": (
            "default: check that recomputed tensors have their original shape, dtype and device. "
            "none: do not check."
        ),
        "debug": "If that check fails, list the operators of both passes.",
        "force_recompute_mm_shapes_by_fqns": (
            "Names of linear layers. Every matrix product with the shape of one of them is "
            "recomputed."
        ),
        "memory_budget": (
            "Fraction of the activation memory to keep, from 0 (recompute everything) to 1."
        ),
        "visualize_memory_budget_pareto": (
            "Plot run time against the budget, in RUN/memory_budget_pareto."
        ),
    },
    "compile": {
        "enable": (
            "Compile the trainer's components with torch.compile. A mixture of experts compiles "
            "only in bfloat16."
        ),
        "enable_async_tensor_parallel": (
            "Overlap the communication of tensor parallelism with computation. The model must be "
            "compiled, and all micro-batches are padded to one shape."
        ),
        "components": 'What to compile: "model", "loss" or both.',
        "backend": "The backend argument of torch.compile.",
    },
    "comm": {
        "init_timeout_seconds": (
            "Timeout of a collective within a replica group, until its first step has ended "
            "(docs/reference/timeouts.md)."
        ),
        "train_timeout_seconds": "Timeout of a collective within a replica group, in later steps.",
        "trace_buf_size": (
            "Number of recent collectives that PyTorch's flight recorder keeps, for debugging a "
            "hang. 0: none."
        ),
        "save_traces_folder": "Folder for the flight recorder's dumps, relative to the run folder.",
        "save_traces_file_prefix": "Start of a dump's file name. The rank follows it.",
    },
    "metrics": {
        "log_freq": (
            "Steps between entries in TensorBoard, W&B and the trainers' logs. metrics.jsonl has "
            "every step."
        ),
        "enable_tensorboard": (
            "Write the run's metrics for TensorBoard (docs/reference/monitoring.md)."
        ),
        "disable_color_printing": "Leave color codes out of the trainers' logs.",
        "save_tb_folder": "Folder for TensorBoard's files, relative to the run folder.",
        "enable_wandb": "Send the run's metrics to Weights & Biases.",
    },
    "profiling": {
        "enable_profiling": (
            "Run torch.profiler in the trainers, in cycles. To profile chosen steps, use "
            "observability.profile_steps instead."
        ),
        "save_traces_folder": "Folder for the profiler's traces, relative to the run folder.",
        "profile_freq": "Steps in a cycle. Each cycle writes one trace.",
        "profiler_repeat": "Number of cycles. None: until the job ends.",
        "profiler_skip_first": "Steps before the first cycle.",
        "profiler_skip_first_wait": "1: the first cycle has no idle steps before its warm-up.",
        "profiler_active": "Recorded steps at the end of each cycle.",
        "profiler_warmup": "Steps in which the profiler warms up before it records.",
        "enable_memory_snapshot": (
            "Dump the history of GPU allocations, for PyTorch's memory viewer. This is unrelated "
            "to recovery.memory_snapshot."
        ),
        "memory_snapshot_freq": "Steps between those dumps. None: profile_freq.",
        "save_memory_snapshot_folder": "Folder for those dumps, relative to the run folder.",
        "memory_snapshot_max_entries": "Number of recent allocations and frees in a dump.",
    },
    "debug": {
        "seed": (
            "Seed for the trainers' random numbers. rl.seed is the one for prompts and sampling."
        ),
        "deterministic": (
            "Make the job reproducible: it ends with bitwise the same weights whatever faults it "
            "meets. Trainers and engines use slower kernels, and every step waits for all replica "
            "groups (docs/internals/reproducibility.md)."
        ),
        "deterministic_warn_only": (
            "With deterministic, an operator that has no such algorithm causes a warning instead "
            "of an error."
        ),
        "detect_anomaly": (
            "Run the trainers in autograd's anomaly mode, which shows the forward operator behind "
            "a failed backward pass. It is slow."
        ),
        "print_config": "Write TorchTitan's config to each trainer's log.",
        "save_config_file": (
            "Write TorchTitan's config to this JSON file, relative to the run folder."
        ),
        "enable_structured_logging": (
            "Also write TorchTitan's own trace log for each rank. events.jsonl is written either "
            "way."
        ),
    },
}
