"""Small copies between the host and a GPU that do not wait for the GPU's queued kernels.

Both directions use torch's pool of pinned memory, which reuses a block only after its copy.
"""

from __future__ import annotations

import torch


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Like `tensor.to(device)`. From pageable memory, even a non-blocking copy may wait."""
    if not tensor.is_cpu or device.type != "cuda":
        return tensor.to(device)
    return torch.empty_like(tensor, pin_memory=True).copy_(tensor).to(device, non_blocking=True)


class Download:
    """Copies tensors to the host, behind the kernels that have been queued so far."""

    def __init__(self, *tensors: torch.Tensor) -> None:
        self._copies = [t.detach().to("cpu", non_blocking=t.is_cuda) for t in tensors]
        self._done = torch.cuda.current_stream().record_event() if tensors[0].is_cuda else None

    def ready(self) -> bool:
        return self._done is None or self._done.query()

    def result(self) -> list[torch.Tensor]:
        """Waits for the copies, but not for later kernels."""
        if self._done is not None and not self.ready():
            self._done.synchronize()
        return self._copies
