"""Estimates the peak memory of a trainer rank from the model's dimensions.

benchmarks/memory_estimate.py compares the estimates with real jobs on the CPU. The constants for
GPUs are allowances, not measurements.
"""

from __future__ import annotations

import math

from torchtitan_rl_ft.config.derived.experts import DEGREE as EXPERT_DEGREE
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.derived.windows import in_windows
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.head_split import split_heads
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.planning.context_degrees import DEGREE as CONTEXT_DEGREE
from torchtitan_rl_ft.planning.engine_memory import engine
from torchtitan_rl_ft.planning.engine_options import (
    GIB,
    GPU_CONTEXT,
    GPU_WORKSPACE,
    item_bytes,
)
from torchtitan_rl_ft.planning.footprint import GPU_PROCESS, Memory
from torchtitan_rl_ft.planning.host_copies import CopyUses

CPU_TRAINER_PROCESS = GIB // 2

FRAGMENTATION = 0.1

CPU_LOSS_CHUNK, GPU_LOSS_CHUNK = 256, 1024
"""The tokens whose logits exist at a time (trainer/losses/packed_loss.py)."""

MOST_CHUNK_PARTS = 4
"""Up to so many context-parallel ranks divide a chunk among them."""

LOSS_BYTES_PER_LOGIT = 21
"""Within one chunk, as benchmarks/loss_memory.py measures it: float32 logits, their tempered copy,
the softmax and gradients."""

ENTROPY_BYTES_PER_LOGIT = 8

EXPERT_IMBALANCE = 2
"""With expert parallelism, the busiest rank is assumed to get this multiple of an even share."""

RECURRENT_ROWS = 2
"""A recurrent layer runs on up to this many times a row's tokens (models/packed_layers.py)."""


def trainer_rank(job: Resolved, model: ModelSize, *, on_gpu: bool) -> Memory:
    """One rank during a full micro-batch. Its host memory includes the largest copies of its state
    that can exist at once."""
    ft, rollout, rl = job.sections.fault_tolerance, job.sections.rollout, job.sections.rl
    weights, adapter = _shard_bytes(job, model)
    trained = adapter or weights
    state = {"parameters": weights + adapter, "gradients": trained, "optimizer": 2 * trained}
    saved = 3 * trained
    if rl.kl_coef > 0 and (rl.kl_reference or not adapter):
        state["reference model"] = weights
    if in_windows(ft):  # the state at the window's start, outer momentum and streamed fragments
        extra = _has_outer_momentum(job) + bool(ft.fragment_sync_delay or ft.fragment_update_alpha)
        state["semi-sync"] = saved + extra * trained
    copies = {}
    if job.get("checkpoint.enable") and job.get("checkpoint.async_mode") == "async_with_pinned_mem":
        copies["copy for saving"] = saved
    if CopyUses.of(job).required:
        copies["copy of the state"] = state_copy(job, model)
    step = _step(job, model, on_gpu)
    if not on_gpu:
        return Memory(host={"process": CPU_TRAINER_PROCESS} | state | step | copies)
    if job.get("training.enable_cpu_offload"):
        copies, state = copies | state, {}
    elif rollout.placement == "colocated":
        copies["offloaded state"] = sum(state.values()) - trained - state_copy(job, model)
    tensors = state | step
    runtime = GPU_CONTEXT + GPU_WORKSPACE + int(FRAGMENTATION * sum(tensors.values()))
    if rollout.placement == "colocated":
        engines = (engine(job, group, model, on_gpu=True) for group in engine_groups(rollout))
        runtime += max(each.options.idle_graph_bytes for each in engines)
    return Memory(tensors | {"runtime": runtime}, {"process": GPU_PROCESS} | copies)


def state_copy(job: Resolved, model: ModelSize) -> int:
    """The bytes of one rank's trained parameters and optimizer state."""
    weights, adapter = _shard_bytes(job, model)
    return (3 + _has_outer_momentum(job)) * (adapter or weights)


def _has_outer_momentum(job: Resolved) -> bool:
    ft = job.sections.fault_tolerance
    return in_windows(ft) and ft.semi_sync_method == "diloco" and ft.outer_momentum > 0


def _shard_bytes(job: Resolved, model: ModelSize) -> tuple[int, int]:
    """One rank's part of the model, and of the adapter, which is always in float32."""
    ranks = job.sections.fault_tolerance.ranks_per_group
    shards = ranks // job.get("parallelism.data_parallel_replicate_degree")
    weights = model.parameters * item_bytes(job.get("training.dtype")) // shards
    return weights, 4 * model.adapter // ranks


def _step(job: Resolved, model: ModelSize, on_gpu: bool) -> dict[str, int]:
    """What exists only during the forward and backward passes."""
    precision = "training.mixed_precision_param"
    size = item_bytes(job.get(precision)) if on_gpu or job.is_set(precision) else 4
    tensor, context = job.get("parallelism.tensor_parallel_degree"), job.get(CONTEXT_DEGREE)
    tokens = math.ceil(job.get("training.local_batch_size") * job.get("training.seq_len") / context)
    chunk = GPU_LOSS_CHUNK if on_gpu else CPU_LOSS_CHUNK
    chunk = min(tokens, chunk // min(context, MOST_CHUNK_PARTS))
    logit = LOSS_BYTES_PER_LOGIT + ENTROPY_BYTES_PER_LOGIT * bool(job.sections.rl.entropy_coef)
    found = {
        "activations": tokens * _activations(job, model, size) * size // tensor,
        # Each chunk computes a gradient of the whole output layer, unless that is frozen.
        "loss": chunk * model.vocab_size * logit + (0 if model.adapter else model.head * size),
    }
    if model.adapter:
        found["unsharded adapter"] = 8 * model.adapter
    if on_gpu or job.sections.fault_tolerance.ranks_per_group > 1:
        # FSDP gathers the embedding, the head and two layers, and reduces gradients in float32.
        experts, degree = model.in_experts // model.layers, job.get(EXPERT_DEGREE)
        gathered = (model.outside_layers + 2 * (model.per_layer - experts)) // tensor
        gathered += 2 * experts // (degree if degree > 1 else tensor)
        found["unsharded layers"] = gathered * (2 * size + (0 if model.adapter else 4))
    return found


def _activations(job: Resolved, model: ModelSize, size: int) -> int:
    """The values of `size` bytes that one token keeps for the backward pass."""
    attention = model.q_dim + model.kv_dim
    recurrent = RECURRENT_ROWS * model.recurrence.activation_bytes(size) // size
    hidden, routed = model.hidden_dim, 0
    if model.experts:  # a copy of the token goes to each expert, and returns in float32
        copies = model.experts.active * (EXPERT_IMBALANCE if job.get(EXPERT_DEGREE) > 1 else 1)
        hidden, routed = copies * hidden, copies * model.dim * (1 + 4 // size)
    layer = 6 * model.dim + max(4 * attention, recurrent) + 4 * hidden + routed
    layer += (exchanged := _exchanged(job, model))
    output = model.q_dim + exchanged
    kept = {
        "none": layer,
        "full": model.dim,
        # The layer's input, the attention's output and every second matrix product.
        "selective": 2 * model.dim + output + max(attention, recurrent // 4) + hidden,
        "memory_budget": int(layer * job.get("activation_checkpoint.memory_budget")),
    }[job.get("activation_checkpoint.mode")]
    return model.layers * kept + 2 * layer  # one layer is recomputed, and has gradients


def _exchanged(job: Resolved, model: ModelSize) -> int:
    """What context parallelism adds to a token's values in one layer: a second copy of the
    attention's output, and the heads that make the split even."""
    tensor, degree = job.get("parallelism.tensor_parallel_degree"), job.get(CONTEXT_DEGREE)
    if degree == 1:
        return 0
    heads, kv_heads = (max(1, n // tensor) for n in (model.heads, model.kv_heads))
    own = split_heads(heads, kv_heads, degree)
    added = degree * (own.heads + own.kv_heads) - heads - kv_heads
    return model.q_dim + 2 * added * tensor * model.q_dim // model.heads
