"""Makes transformers' layers follow the prefix tree of a micro-batch (trainer/losses/packing.py).

Dimension key: B = 1 micro-batch, S positions, D width, N heads, H head size, P paths, L their
length.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.checkpoint import checkpoint

from torchtitan_rl_ft.models.platform.copies import to_device

KEPT_MICRO_BATCHES = 2
"""A recurrent layer keeps the activations of at most this many times a micro-batch's tokens."""


class Packing:
    """transformers passes this on to every layer. `masks` has one mask for each sliding window."""

    def __init__(self, attend: Any, masks: dict[int | None, Any], paths: Paths | None) -> None:
        self.attend, self.masks, self.paths = attend, masks, paths


def attention(
    module: torch.nn.Module,
    q_BNSH: torch.Tensor,
    k_BNSH: torch.Tensor,
    v_BNSH: torch.Tensor,
    attention_mask: None,
    *,
    packing: Packing,
    scaling: float,
    sliding_window: int | None = None,
    **options: Any,
) -> tuple[torch.Tensor, None]:
    """An attention function for transformers' `AttentionInterface`."""
    if any(options.get(name) is not None for name in ("softcap", "s_aux")):
        raise NotImplementedError("attention with soft-capping or sinks is not supported")
    inputs = (x.transpose(1, 2) for x in (q_BNSH, k_BNSH, v_BNSH))
    mask, grouped = packing.masks[sliding_window], False
    # If layers differ in their heads, a compiler makes this comparison symbolic.
    if q_BNSH.shape[1] != k_BNSH.shape[1]:
        grouped = True
    return packing.attend(*inputs, attention_masks=mask, scale=scaling, enable_gqa=grouped), None


def follow_paths(module: Any) -> None:
    """A recurrent layer ignores masks, so run it on each sample of the micro-batch."""
    layer = module.forward
    module.forward = lambda hidden_states, packing, **_: packing.paths.apply(layer, hidden_states)


class Paths:
    """The root-to-leaf paths of a micro-batch, in padded batches of similar lengths."""

    def __init__(self, ends_S: torch.Tensor, tokens: int, device: torch.device) -> None:
        ends, index = ends_S.numpy(), np.arange(len(ends_S))
        # A micro-batch of padding alone keeps one path, so that every parameter gets a gradient.
        used = ends[: max(tokens, 1)].max()
        leaves = np.flatnonzero((ends == index + 1)[:used])
        paths = sorted((np.flatnonzero(ends[: leaf + 1] > leaf) for leaf in leaves), key=len)
        self._batches: list[torch.Tensor] = []
        source_S, outputs, limit = np.zeros_like(index), 0, KEPT_MICRO_BATCHES * len(ends)
        while paths:
            length, batch = max(len(paths[-1]), 2), []  # torch.compile would specialize on 1
            while paths and 2 * len(paths[-1]) >= length and len(batch) < limit // length:
                path = paths.pop()
                source_S[path] = outputs + index[: len(path)]
                outputs += length
                batch.append(np.pad(path, (0, length - len(path)), mode="edge"))
            self._batches.append(to_device(torch.from_numpy(np.stack(batch)), device))
        self._source_BS = to_device(torch.from_numpy(source_S[None]), device)
        self.recomputes = outputs > limit

    def apply(self, layer: Callable[..., torch.Tensor], hidden_BSD: torch.Tensor) -> torch.Tensor:
        """Unlike indexing, `embedding` sums the gradients of a shared token in a fixed order."""

        def run(index_PL: torch.Tensor, hidden_SD: torch.Tensor) -> torch.Tensor:
            return layer(F.embedding(index_PL, hidden_SD)).flatten(0, 1)

        call = functools.partial(checkpoint, run, use_reentrant=False) if self.recomputes else run
        outputs = [call(index_PL, hidden_BSD[0]) for index_PL in self._batches]
        return F.embedding(self._source_BS, torch.cat(outputs))
