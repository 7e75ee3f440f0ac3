"""Copies many tensors between the host and a GPU with one synchronization."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeVar

import torch

from torchtitan_rl_ft.liveness import progress

T = TypeVar("T")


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


def on_host(
    items: Iterable[tuple[T, torch.Tensor]], batch_bytes: int
) -> Iterator[list[tuple[T, torch.Tensor]]]:
    """Yield labelled tensors in batches, those of a GPU as pinned copies. PyTorch keeps such memory
    for reuse, so the tensors should be small."""
    batch, nbytes, devices = [], 0, set[torch.device]()
    for label, tensor in items:
        batch.append((label, tensor.to("cpu", non_blocking=True)))
        nbytes += tensor.nbytes
        devices.add(tensor.device)
        del tensor  # the next one may need its memory
        if nbytes >= batch_bytes:
            wait_for_copies(devices)
            yield batch
            batch, nbytes = [], 0
    if batch:
        wait_for_copies(devices)
        yield batch


def wait_for_copies(devices: Iterable[torch.device]) -> None:
    """Wait for this thread's streams only, because another may be waiting for a dead peer."""
    for device in devices:
        if device.type == "cuda":
            torch.cuda.current_stream(device).synchronize()
