"""Copies many tensors between the host and a GPU with one synchronization."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from torchtitan_rl_ft.liveness import progress


def copy_all(pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Copy each (target, source). The copies have ended when this returns or raises."""
    devices: set[torch.device] = set()
    try:
        for target, source in pairs:
            devices |= {target.device, source.device}
            target.detach().copy_(source.detach(), non_blocking=True)
            progress.advance()
    finally:
        wait_for_copies(devices)


def wait_for_copies(devices: Iterable[torch.device]) -> None:
    """Wait for this thread's streams only, because another may be waiting for a dead peer."""
    for device in devices:
        if device.type == "cuda":
            torch.cuda.current_stream(device).synchronize()
