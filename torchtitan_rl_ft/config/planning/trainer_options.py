"""The trainer's settings that follow from the job, for the trainer and for the estimates."""

from __future__ import annotations

from typing import Literal

from torchtitan_rl_ft.config.loading.automatic import CPU_DTYPE, PRECISION
from torchtitan_rl_ft.config.planning.shared_memory import published_dtype
from torchtitan_rl_ft.config.resolve import Resolved

Dtype = Literal["bfloat16", "float32"]

COMPILE, SKIP_LAYERS = "compile.enable", "activation_checkpoint.skip_layers"
LOSS_CHUNK = "training.loss_chunk_tokens"

CPU_CHUNK_TOKENS = 256
GPU_CHUNK_TOKENS = 1024
"""The default of `LOSS_CHUNK`. A GPU needs larger products to run at full speed."""

CHUNK_PARTS = 4
"""A chunk shrinks at most by this factor, because smaller ones would be slow."""


def loss_chunk(
    micro_batch_tokens: int, context_degree: int, gpu_tokens: int, *, on_gpu: bool
) -> int:
    """The most tokens of a micro-batch whose logits a rank holds at a time.

    Context-parallel ranks divide a chunk. On a GPU a short micro-batch also has smaller chunks,
    because its logits would take far more memory than the rest of its pass."""
    parts = min(context_degree, CHUNK_PARTS)
    if not on_gpu:
        return CPU_CHUNK_TOKENS // parts
    return max(
        1, min(gpu_tokens // parts, max(micro_batch_tokens, GPU_CHUNK_TOKENS) // CHUNK_PARTS)
    )


def recomputed_layers(job: Resolved, layers: int) -> int:
    """How many of a model's `layers` the backward pass recomputes in full."""
    is_full = job.get("activation_checkpoint.mode") == "full"
    return max(0, layers - job.get(SKIP_LAYERS)) if is_full else 0


def compiles(job: Resolved, component: Literal["model", "loss"]) -> bool:
    return job.get(COMPILE) and component in job.get("compile.components")


def compute_dtype(job: Resolved, *, on_gpu: bool) -> Dtype:
    """The dtype of the forward and backward passes."""
    if job.is_set(PRECISION):
        return job.get(PRECISION)
    return "bfloat16" if on_gpu else CPU_DTYPE


def stored_dtype(job: Resolved, *, on_gpu: bool) -> Dtype:
    """The dtype in which a trainer holds the model. By default, LoRA's frozen base is in bfloat16
    if the passes and the engines both round it to that anyway. Exports read it from its files."""
    if job.sections.lora.enabled and job.is_free("training.dtype"):
        uses = {compute_dtype(job, on_gpu=on_gpu), published_dtype(job, on_cpu=not on_gpu)}
        if uses == {"bfloat16"}:
            return "bfloat16"
    return job.get("training.dtype")
