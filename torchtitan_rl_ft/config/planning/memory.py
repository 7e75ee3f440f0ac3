"""Estimates the peak memory of a trainer rank from the model's dimensions.

tests/cuda/test_memory_estimates.py compares the estimates with traces of PyTorch's CUDA allocator.
In real jobs on the CPU, they were 0.99 to 1.32 times the peaks. What a GPU holds outside that
allocator is an allowance, not a measurement.
"""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.derived.windows import in_windows
from torchtitan_rl_ft.config.planning.engine_memory import engine
from torchtitan_rl_ft.config.planning.engine_options import (
    GIB,
    GPU_CONTEXT,
    GPU_WORKSPACE,
    MIB,
    item_bytes,
)
from torchtitan_rl_ft.config.planning.footprint import GPU_PROCESS, Memory
from torchtitan_rl_ft.config.planning.host_copies import CopyUses
from torchtitan_rl_ft.config.planning.passes import GAPS, Passes
from torchtitan_rl_ft.config.planning.trainer_options import stored_dtype
from torchtitan_rl_ft.config.planning.warm_memory import waiting_bytes
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import ModelSize

CPU_TRAINER_PROCESS = GIB // 2

SMALL_GAPS = 0.03
"""A share of all the allocator's memory, so that no trace exceeds its estimate."""

SMALL_BUFFERS = 64 * MIB
"""cuBLAS's workspaces, masks and labels."""

MERGE_BYTES = 13
"""For each weight of the matrix into which an adapter is being merged and dithered."""


def trainer_rank(job: Resolved, model: ModelSize, *, on_gpu: bool) -> Memory:
    """One rank during a full micro-batch. Its host memory includes the largest copies of its state
    that can exist at once."""
    ft, rollout, rl = job.sections.fault_tolerance, job.sections.rollout, job.sections.rl
    weights, adapter = _shard_bytes(job, model, stored_dtype(job, on_gpu=on_gpu))
    trained = adapter or weights
    state = {"parameters": weights + adapter, "gradients": trained, "optimizer": 2 * trained}
    saved = 3 * trained
    if rl.kl_coef > 0 and (rl.kl_reference or not adapter):
        state["reference model"] = weights
    elif rl.kl_coef > 0 and job.sections.lora.adapter_path:
        state["initial adapter"] = adapter
    if in_windows(ft):  # the state at the window's start, outer momentum and streamed fragments
        extra = _has_outer_momentum(job) + _streams(job)
        state["semi-sync"] = saved + extra * trained
    copies = {}
    if job.get("checkpoint.enable") and job.get("checkpoint.async_mode") == "async_with_pinned_mem":
        copies["copy for saving"] = saved
    if CopyUses.of(job).required:
        copies["copy of the state"] = state_copy(job, model)
    passes = Passes(job, model, on_gpu=on_gpu)
    tower, image = passes.for_images()
    if not on_gpu:
        state |= tower | image
        return Memory(host={"process": CPU_TRAINER_PROCESS} | state | passes.on_cpu() | copies)
    models = 1 + ("reference model" in state)
    if job.get("training.enable_cpu_offload"):
        copies, state = copies | state, {}
    elif rollout.takes_turns:
        copies["offloaded state"] = sum(state.values()) - trained - state_copy(job, model)
        copies["offloaded state"] += tower.get("vision tower", 0)
    state |= tower
    peak = _peak(job, model, passes, state.get("gradients", 0))
    rotary = models * model.layers * model.rotary_bytes * job.get("training.seq_len")
    tensors = state | {"buffers": SMALL_BUFFERS + rotary + passes.fsdp_buffers(models)} | peak
    tensors[GAPS] = tensors.get(GAPS, 0) + int(SMALL_GAPS * sum(tensors.values()))
    runtime, beside = GPU_CONTEXT + GPU_WORKSPACE + waiting_bytes(job.sections), 0
    if rollout.placement == "colocated":
        engines = (engine(job, group, model, on_gpu=True) for group in engine_groups(rollout))
        if rollout.offload:
            runtime += max(each.options.idle_graph_bytes for each in engines)
        else:
            beside = max(each.device_bytes for each in engines)
    return Memory(tensors | {"runtime": runtime}, {"process": GPU_PROCESS} | copies, beside)


def _peak(job: Resolved, model: ModelSize, passes: Passes, gradients: int) -> dict[str, int]:
    """The temporary tensors on a GPU, at the moment of a step when they are largest."""
    ft = job.sections.fault_tolerance
    moments = [passes.in_loss(), passes.in_layer(), passes.for_images()[1]]
    if in_windows(ft) and ft.num_fragments > 1 and _streams(job):
        sent = {"fragment in flight": 3 * gradients // ft.num_fragments}
        moments = [moment | sent for moment in moments]
    if in_windows(ft) or job.get("optimizer.implementation") == "foreach":
        moments.append({"update": gradients})  # pseudo-gradients, or the optimizer's denominators
    if model.adapter:
        queries = (kind.q_dim for kind in model.attention)
        matrix = model.dim * max(model.hidden_dim, *model.mlp_widths, *queries)
        finished = job.sections.rollout.publish_buffer_mb * MIB
        moments.append({"merged weights": MERGE_BYTES * matrix + finished})
    return max(moments, key=lambda moment: sum(moment.values()))


def _streams(job: Resolved) -> bool:
    ft = job.sections.fault_tolerance
    return bool(ft.fragment_sync_delay or ft.fragment_update_alpha)


def state_copy(job: Resolved, model: ModelSize) -> int:
    """The bytes of one rank's trained parameters and optimizer state."""
    weights, adapter = _shard_bytes(job, model, job.get("training.dtype"))
    return (3 + _has_outer_momentum(job)) * (adapter or weights)


def _has_outer_momentum(job: Resolved) -> bool:
    ft = job.sections.fault_tolerance
    return in_windows(ft) and ft.semi_sync_method == "diloco" and ft.outer_momentum > 0


def _shard_bytes(job: Resolved, model: ModelSize, dtype: str) -> tuple[int, int]:
    """One rank's part of the model, and of the adapter, which is always in float32."""
    ranks = job.sections.fault_tolerance.ranks_per_group
    shards = ranks // job.get("parallelism.data_parallel_replicate_degree")
    weights = model.parameters * item_bytes(dtype) // shards
    return weights, 4 * model.adapter // ranks
