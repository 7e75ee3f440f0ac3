"""Settings of torch.compile for rows whose length varies."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

import torch
import torch._dynamo

VARIANTS = 128
"""How often one function may be compiled. A job needs a variant for each kind of layer and each
kind of pass, and Inductor adds a few at thresholds of length. torch's own limit is 8."""

_LENGTHS = (
    # Layers, with or without activation checkpointing
    r"L\['(x|hidden_states)'\]:1",
    r"L\['args'\]\[\d\]:1",
    r".*\['position(s|_ids|_embeddings)'\]:1",
    r"L\['(hidden_states|gate)'\]:0",  # Qwen3.5's gated norm has no batch dimension
    # FlexAttention by itself
    r"L\['(query|key|value)'\]:2",
    # Masks
    r".*\.seq_lengths",
    r".*(kv|q)_(num_blocks|indices)$:2",
    r".*(kv|q)_indices$:3",
    r".*\.(mask_mod|rule)\..*cell_contents$:0",
    # Losses
    r"L\['(pred|labels)'\]:1",
    # What these inputs are views of
    r"(?!L\['self'\]).*\._base$",
)
"""The inputs that depend on a row's length, as Dynamo names them, and the dimension that does."""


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


def finished_stages() -> int:
    """A count that grows while the compiler advances. Any thread may read it."""
    return sum(map(len, list(torch._dynamo.utils.compilation_time_metrics.values())))
