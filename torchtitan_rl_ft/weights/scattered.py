"""Tensors that only some ranks of a replica group hold, such as experts.

Ranks write their own shards into shared memory, but a single rank writes a folder on disk. The
others must send it these tensors.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from torchtitan_rl_ft.weights.shards import Gather


class Scattered:
    """All ranks of the group construct it together."""

    def __init__(self, own: Mapping[str, torch.Tensor], gather: Gather) -> None:
        by_rank = gather({name: (tuple(t.shape), t.dtype) for name, t in own.items()})
        holders = Counter(name for specs in by_rank for name in specs)
        self.tensors = dict(own)
        """The tensors of the whole group. Those of other ranks are on the meta device."""

        self._senders: dict[str, int] = {}
        for rank, specs in enumerate(by_rank):
            for name, (shape, dtype) in specs.items():
                if holders[name] < len(by_rank):
                    self._senders.setdefault(name, rank)
                if name not in self.tensors:
                    self.tensors[name] = torch.empty(shape, dtype=dtype, device="meta")
        self._device = next((t.device for t in own.values() if isinstance(t, DTensor)), None)

    def fill(self, batch: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Replace the meta tensors among these full tensors by their values. A collective."""
        for name in sorted(batch.keys() & self._senders.keys()):
            if batch[name].is_meta:
                batch[name] = torch.empty_like(batch[name], device=self._device)
            else:  # a replica must not receive into its live parameter
                batch[name] = batch[name].clone(memory_format=torch.contiguous_format)
            dist.broadcast(batch[name], self._senders[name])
        return batch
