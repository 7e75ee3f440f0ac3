"""A rank's part of its replica group: its data-parallel position and its tensor shards."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

WRAPPERS = ("_orig_mod.", "_checkpoint_wrapped_module.", "_fsdp_wrapped_module.")


@dataclass(frozen=True)
class DataParallel:
    """This rank's position among the data-parallel ranks of its replica group."""

    rank: int = 0
    degree: int = 1
    group: dist.ProcessGroup | None = None

    @property
    def is_leader(self) -> bool:
        """Whether this rank contributes the values that count once per group. Its tensor-parallel
        peers are leaders too, because each of them sums over the groups separately."""
        return self.rank == 0

    def sum(self, vector: torch.Tensor) -> None:
        if self.degree > 1:
            dist.all_reduce(vector, group=self.group)


def local_shard(tensor: torch.Tensor) -> torch.Tensor:
    """The part of a parameter, gradient or optimizer tensor on this rank, not a copy."""
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor


@torch.no_grad()
def share_tied_shards(model_parts: Iterable[torch.nn.Module]) -> None:
    """Make FSDP gather a tied parameter from one buffer. Call it before keeping a `local_shard`.

    TorchTitan ties the embeddings after sharding, so FSDP has two records of them. If the ranks
    do not divide the vocabulary, each record would move the shard into a padded buffer of its own,
    at every load. One layer would then read rows that the optimizer no longer updates.
    """
    buffers: dict[int, torch.Tensor] = {}
    sharded = (m for part in model_parts for m in part.modules() if isinstance(m, FSDPModule))
    for group in (g for module in sharded for g in module._get_fsdp_state()._fsdp_param_groups):
        for record in group.fsdp_params:
            key = id(getattr(record._module_info.module, record._module_info.param_name))
            record._sharded_param_data = buffers.get(key, record._sharded_param_data)
            record.reset_sharded_param()  # leaves a shard alone that is in the record's buffer
            buffers[key] = record._sharded_param_data


def plain_name(name: str) -> str:
    """A parameter's name, whether or not its group uses activation checkpointing."""
    for wrapper in WRAPPERS:
        name = name.replace(wrapper, "")
    return name


def reshard(models: Iterable[torch.nn.Module]) -> None:
    """Free the parameters that a forward pass without a backward pass leaves gathered."""
    for module in (m for model in models for m in model.modules()):
        if isinstance(module, FSDPModule):
            module.reshard()


def reset_fsdp(models: Iterable[torch.nn.Module]) -> None:
    """Undo what an unfinished pass has left in FSDP, and drop the gradients. No collective."""
    sharded = [m for model in models for m in model.modules() if isinstance(m, FSDPModule)]
    for module in sharded:
        if module._get_fsdp_state()._is_root:
            module.reset_iter_state()


def all_finite(tensors: Iterable[torch.Tensor]) -> bool:
    """Whether this rank's shards are finite. A norm that overflows counts as not finite."""
    shards = [local_shard(t.detach()) for t in tensors]
    norms = torch._foreach_norm([shard for shard in shards if shard.numel()])
    return bool(torch.isfinite(torch.stack(norms)).all()) if norms else True
