"""TorchTitan's mixture-of-experts layer, set up to compute what transformers and SGLang compute.

TorchTitan stacks a layer's experts in three tensors. Hugging Face files have three for each expert.
Dimension key: B rows, L their length, T tokens, E experts, K experts of a token, R routed copies of
tokens, D width, F an expert's hidden width.
"""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from typing import Any, override

import torch
import torch.nn.functional as F
from torch.distributed.tensor import DTensor
from torch.distributed.tensor._dtensor_spec import DTensorSpec, TensorMeta
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset
from torch.distributed.tensor.placement_types import Placement, Shard, _StridedShard
from torchtitan.distributed.spmd_types import spmd, spmd_mesh_size
from torchtitan.models.common.config_utils import make_router_config
from torchtitan.models.common.moe import GroupedExperts, MoE, RoutedExperts
from torchtitan.models.common.token_dispatcher import AllToAllTokenDispatcher

from torchtitan_rl_ft.models.architecture import Architecture

STACKED = {"gate_proj": "w1_EFD", "up_proj": "w3_EFD", "down_proj": "w2_EDF"}


def moe_config(arch: Architecture, init: dict[str, Any]) -> MoE.Config:
    assert arch.experts is not None
    count, active = arch.experts.count, arch.experts.active
    return MoE.Config(
        num_experts=count,
        # Each replica group would move its own routing bias, which engines cannot load.
        load_balance_coeff=None,
        router=make_router_config(
            dim=arch.dim,
            num_experts=count,
            gate_param_init=init,
            top_k=active,
            score_func="softmax",
            route_norm=arch.experts.normalized,
        ),
        routed_experts=BalanceableExperts.Config(
            inner_experts=AnyDtypeExperts.Config(
                dim=arch.dim,
                hidden_dim=arch.hidden_dim,
                num_experts=count,
                param_init=dict.fromkeys(STACKED.values(), init["weight"]),
            ),
            token_dispatcher=RepeatableDispatcher.Config(num_experts=count, top_k=active),
        ),
    )


class BalanceableExperts(RoutedExperts):
    """Sends tokens to the experts in turn while `balanced` is true.

    TorchTitan's own switch is a Python value, so a compiled layer would be compiled again for it.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(RoutedExperts.Config):
        pass

    balanced: torch.Tensor | None = None

    @override
    def forward(
        self,
        x_BLD: torch.Tensor,
        topk_scores_BLK: torch.Tensor,
        topk_expert_ids_BLK: torch.Tensor,
        num_local_tokens_per_expert_E: torch.Tensor,
    ) -> torch.Tensor:
        ids_BLK, counts_E = topk_expert_ids_BLK, num_local_tokens_per_expert_E
        if self.balanced is not None:
            copies, experts, device = ids_BLK.numel(), len(counts_E), ids_BLK.device
            ids_BLK, counts_E = ids_BLK.clone(), counts_E.clone()  # these keep their SPMD types
            with spmd.no_typecheck():
                in_turn_R = torch.arange(copies, device=device) % experts
                shares_E = (copies + experts - 1 - torch.arange(experts, device=device)) // experts
                ids_BLK.copy_(in_turn_R.view_as(ids_BLK).where(self.balanced, ids_BLK))
                counts_E.copy_(shares_E.where(self.balanced, counts_E))
        return super().forward(x_BLD, topk_scores_BLK, ids_BLK, counts_E)


@contextlib.contextmanager
def balanced_routing(
    models: list[torch.nn.Module], device: torch.device, *, compiled: bool
) -> Generator[None]:
    """Give all experts equal shares of the tokens, and reset their usage counts afterwards."""
    modules: list[Any] = [module for model in models for module in model.modules()]
    balanceable = [module for module in modules if hasattr(module, "balanced")]
    for experts in balanceable:
        experts.balanced = torch.tensor(True, device=device)
    try:
        yield
    finally:
        for experts in balanceable:
            experts.balanced = torch.tensor(False, device=device) if compiled else None
        for layer in modules:
            if isinstance(layer, MoE):
                layer.tokens_per_expert_E.zero_()


class AnyDtypeExperts(GroupedExperts):
    """Computes in the dtype of the input. The base class always rounds to bfloat16."""

    @dataclass(kw_only=True, slots=True)
    class Config(GroupedExperts.Config):
        pass

    @override
    def forward(self, x_RD: torch.Tensor, num_tokens_per_expert_E: torch.Tensor) -> torch.Tensor:
        if x_RD.dtype == torch.bfloat16:
            return super().forward(x_RD, num_tokens_per_expert_E)
        offsets_E = torch.cumsum(num_tokens_per_expert_E, dim=0, dtype=torch.int32)
        if spmd.is_type_checking() and spmd_mesh_size("ep") == 1:  # as in the base class
            for axis in ("dp", "cp"):
                spmd.mutate_type(offsets_E, axis, src=spmd.P, dst=spmd.V)

        def project(x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
            local = weight.to_local() if isinstance(weight, DTensor) else weight
            return self._grouped_mm(A=x, B_t=local.transpose(-2, -1), offs=offsets_E)

        hidden_RF = F.silu(project(x_RD, self.w1_EFD)) * project(x_RD, self.w3_EFD)
        return project(hidden_RF, self.w2_EDF)


class RepeatableDispatcher(AllToAllTokenDispatcher):
    """Sums the gradients of a token's copies in a fixed order, so that a rerun gives the same bits.
    Indexing does that on a GPU, and `index_select` on a CPU with several threads."""

    @dataclass(kw_only=True, slots=True)
    class Config(AllToAllTokenDispatcher.Config):
        pass

    @override
    def _local_reorder(
        self, x_TD: torch.Tensor, topk_scores_TK: torch.Tensor, topk_expert_ids_TK: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        x_RD, tokens_R, scores_R = super()._local_reorder(x_TD, topk_scores_TK, topk_expert_ids_TK)
        return x_TD.index_select(0, tokens_R) if x_TD.is_cpu else x_RD, tokens_R, scores_R


def stacked_names(layers: int) -> dict[str, str]:
    """TorchTitan name -> Hugging Face name with {} for the expert."""
    return {
        f"layers.{i}.moe.routed_experts.inner_experts.{ours}": (
            f"model.layers.{i}.mlp.experts.{{}}.{theirs}.weight"
        )
        for i in range(layers)
        for theirs, ours in STACKED.items()
    }


def local_experts(stacked: torch.Tensor) -> Iterator[tuple[int, torch.Tensor]]:
    """The number and a view of each expert that this rank holds all or part of.

    Unlike TorchTitan's adapter, this handles replication and unequal numbers of experts.
    """
    if not isinstance(stacked, DTensor):
        yield from enumerate(stacked.detach())
        return
    mesh, shape = stacked.device_mesh, stacked.shape[1:]
    _, (first, *_) = compute_local_shape_and_global_offset(stacked.shape, mesh, stacked.placements)
    within: dict[str, Placement] = {}
    for axis, placement in zip(mesh.mesh_dim_names or (), stacked.placements, strict=True):
        if isinstance(placement, _StridedShard) and placement.dim:
            within[axis] = _StridedShard(placement.dim - 1, split_factor=placement.split_factor)
        elif isinstance(placement, Shard) and placement.dim:
            within[axis] = Shard(placement.dim - 1)
    sharers = mesh[tuple(within)] if within else None
    for number, expert in enumerate(stacked._local_tensor.detach(), first):
        if sharers is not None:
            # `from_local` would copy an offloaded shard to the mesh's device.
            meta = TensorMeta(shape, (shape[1], 1), stacked.dtype)
            spec = DTensorSpec(sharers, tuple(within.values()), meta)
            expert = DTensor(expert, spec, requires_grad=False)
        yield number, expert
