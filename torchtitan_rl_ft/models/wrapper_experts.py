"""Runs the experts of any transformers model as TorchTitan runs its own, with expert parallelism.

transformers gives every family the same module for a layer's experts: two stacked parameters, and a
forward method that takes the router's choice. Only that method is replaced, so the router, the
shared experts and all names stay transformers' own.

Dimension key: T tokens, E experts, K experts of a token, R routed copies of tokens, D width, F an
expert's hidden width.
"""

from __future__ import annotations

import functools
from types import SimpleNamespace
from typing import Any, override

import torch
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard, distribute_tensor
from torch.overrides import TorchFunctionMode

from torchtitan_rl_ft.models.architecture import FUSED_PARTS, Experts
from torchtitan_rl_ft.models.titan_moe import RepeatableDispatcher


class DispatchedExperts:
    """Mixed into transformers' class. Tokens go to the experts in turn while `balanced` is true."""

    gate_up_proj: torch.Tensor
    down_proj: torch.Tensor
    num_experts: int
    _apply_gate: Any
    dispatcher: Any
    balanced: torch.Tensor | None = None

    def forward(
        self, x_TD: torch.Tensor, ids_TK: torch.Tensor, scores_TK: torch.Tensor
    ) -> torch.Tensor:
        if self.balanced is not None:
            in_turn_R = torch.arange(ids_TK.numel(), device=ids_TK.device) % self.num_experts
            ids_TK = in_turn_R.view_as(ids_TK).where(self.balanced, ids_TK)
        ids_R = ids_TK.flatten()
        # Unlike bincount, this does not wait for the GPU.
        counts_E = ids_R.new_zeros(self.num_experts).scatter_add(0, ids_R, torch.ones_like(ids_R))
        x_RD, own_counts_E, route = self.dispatcher.dispatch(x_TD, scores_TK, ids_TK, counts_E)
        offsets_E = own_counts_E.cumsum(0, dtype=torch.int32)

        def project(x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
            local = weight.to_local() if isinstance(weight, DTensor) else weight
            return torch._grouped_mm(x, local.transpose(-2, -1), offs=offsets_E)

        hidden_RF = self._apply_gate(project(x_RD, self.gate_up_proj))
        return self.dispatcher.combine(project(hidden_RF, self.down_proj), route, x_TD)


class CheckpointableRouter:
    """Mixed into transformers' class. Some routers normalize the result of `torch.topk` in place,
    but selective activation checkpointing keeps that result for the backward pass."""

    def forward(self, *args: Any) -> Any:
        with _CopiedTopK():
            return super().forward(*args)  # type: ignore[missing-attribute]


class _CopiedTopK(TorchFunctionMode):
    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        return (result[0].clone(), result[1]) if func is torch.topk else result


def dispatch_experts(layer: Any, experts: Experts) -> None:
    """Prepare a decoder layer, which need not have experts."""
    for name, module in layer.named_modules():
        if type(module).__name__.endswith("Router"):
            module.__class__ = _mixed(CheckpointableRouter, type(module))
        if name.rpartition(".")[2] != "experts":
            continue
        if dict(module.named_parameters()).keys() != FUSED_PARTS.keys() or module.is_transposed:
            raise NotImplementedError(f"{type(module).__name__} has other weights than expected")
        module.__class__ = _mixed(DispatchedExperts, type(module))
        config = RepeatableDispatcher.Config(num_experts=experts.count, top_k=experts.active)
        module.dispatcher = config.build()
        # Where TorchTitan's FSDP looks for a layer's experts.
        layer.moe_enabled = True
        layer.moe = SimpleNamespace(routed_experts=SimpleNamespace(inner_experts=module))


def spread_experts(model: torch.nn.Module, mesh: DeviceMesh) -> None:
    """Give each rank of the expert-parallel `mesh` an equal part of each layer's experts."""
    for module in model.modules():
        if isinstance(module, DispatchedExperts):
            module.dispatcher.wire_meshes(ep_mesh=mesh)
            for name, stack in list(module.named_parameters()):
                part = distribute_tensor(stack.detach(), mesh, [Shard(0)], src_data_rank=None)
                setattr(module, name, torch.nn.Parameter(part))


def expert_matrix(name: str, stack: str, entry: torch.Tensor) -> torch.Tensor:
    """A view of the stored tensor `name`, in its expert's `entry` of the trainer's `stack`."""
    parts = FUSED_PARTS.get(stack.rpartition(".")[2])
    if parts is None:  # TorchTitan fuses nothing
        return entry
    return entry.chunk(len(parts))[parts.index(name.split(".")[-2])]


@functools.cache
def _mixed(ours: type, theirs: type) -> type:
    """One class for all layers, so that they share their compiled code."""
    return type(theirs.__name__, (ours, theirs), {})
