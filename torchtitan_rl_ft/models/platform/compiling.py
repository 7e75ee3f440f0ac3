"""Settings of torch.compile for micro-batches whose length varies."""

from __future__ import annotations

import functools
from contextlib import AbstractContextManager
from typing import Any

import torch
import torch._dynamo

from torchtitan_rl_ft.models.platform.patching import patch
from torchtitan_rl_ft.models.platform.triton_tuning import choose_without_timing

VARIANTS = 128
"""How often one function may be compiled. A job needs a variant for each kind of layer and each
kind of pass, and more for micro-batches that need 64-bit indices. torch's own limit is 8."""

_LENGTHS = (
    # Layers, with or without activation checkpointing
    r"L\['(x|hidden_states)'\]:1",
    r"L\['args'\]\[\d\]:1",
    r".*\['position(s|_ids|_embeddings)'\]:1",
    r"L\['(hidden_states|gate)'\]:0",  # Qwen3.5's gated norm has no batch dimension
    r".*\.replayed_TK$:0",  # models/routing.py
    # FlexAttention by itself
    r"L\['(query|key|value)'\]:2",
    # Masks
    r".*\.seq_lengths",
    r".*(kv|q)_(num_blocks|indices)$:2",
    r".*(kv|q)_indices$:3",
    r".*\.(mask_mod|rule)\..*cell_contents$:0",
    # The arguments of the losses that TorchTitan compiles (policy_loss.py and recorder.py)
    r"L\['(logits_BAV|labels_BAC|pred|labels)'\]:1",
    # What these inputs are views of
    r"(?!L\['self'\]).*\._base$",
)
"""The inputs that depend on a micro-batch's length, by Dynamo's names, and in which dimension."""


@functools.cache
def prepare_for_gpus(*, deterministic: bool) -> None:
    """Make Inductor compile a layer once for all lengths, with attention that fits the GPU."""
    from torch._inductor import config, lowering
    from torch._inductor.choices import InductorChoices

    if deterministic:  # Inductor follows PyTorch's flag, but plain Triton kernels do not
        choose_without_timing()

    # The gradients of norms, and the sorting of tokens by expert, would each be compiled again at
    # thresholds of length, in whichever step first crosses one.
    patch(config.triton, "mix_order_reduction", False)
    lowering.lowerings[torch.ops.aten.sort.stable] = lowering.sort_fallback

    usual = InductorChoices.get_flex_attention_bwd_configs

    def backward_kernels(choices: InductorChoices, head_dim: int, *args: Any) -> list[Any]:
        """In a compiled layer or a deterministic job, attention has only its default kernel. For
        large heads, that needs more shared memory than an RTX 4090 has."""
        if head_dim <= 128:
            return usual(choices, head_dim, *args)
        with config.patch(max_autotune=True):
            smallest, *others = usual(choices, head_dim, *args)
        return [smallest] if deterministic else [smallest, *others]

    patch(InductorChoices, "get_flex_attention_bwd_configs", backward_kernels)


def any_length() -> AbstractContextManager[Any]:
    """Compile for any length at once. By default, torch first compiles for the length it sees."""
    config: Any = torch.compiler.config
    sources = filter(None, (config.dynamic_sources, *_LENGTHS))
    return config.patch(dynamic_sources=",".join(sources))


def never_unfused() -> AbstractContextManager[Any]:
    """Raise where torch would stop compiling. Uncompiled FlexAttention needs quadratic memory."""
    config: Any = torch._dynamo.config
    return config.patch(
        recompile_limit=max(VARIANTS, config.recompile_limit),
        fail_on_recompile_limit_hit=True,
        suppress_errors=False,
    )


def rehearse(gpu: int) -> None:
    """Create the CUDA context of a GPU, and compile and run a tiny attention on it. A process's
    first compilation also imports the compiler, hashes its sources and starts Triton's driver. On
    the null GPU, loading a trainer's cached attention then took 0.8 CPU seconds instead of 2.0.

    It draws no random numbers, and leaves cuBLAS alone, which reads its settings on first use. No
    later call can reuse the compiled function, so the trainer gets the same kernels as without.
    """
    from torch.nn.attention.flex_attention import flex_attention

    def attend(x: torch.Tensor) -> Any:
        return flex_attention(x, x, x)

    torch.cuda.set_device(gpu)
    x = torch.zeros(1, 1, 128, 64, dtype=torch.bfloat16, device="cuda", requires_grad=True)
    torch.compile(attend)(x).sum().backward()
    torch.cuda.synchronize()


def finished_stages() -> int:
    """A count that grows while the compiler advances. Any thread may read it."""
    return sum(map(len, list(torch._dynamo.utils.compilation_time_metrics.values())))
