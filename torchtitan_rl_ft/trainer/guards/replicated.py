"""Which of a trainer's tensors are equal in all groups, in each mode of training."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from torchtitan_rl_ft.trainer.guards.state_check import Replicated, Tensors
from torchtitan_rl_ft.trainer.guards.update_rehearsal import Expected, rehearse
from torchtitan_rl_ft.trainer.losses.reference import ReferencePolicy
from torchtitan_rl_ft.trainer.model import Model
from torchtitan_rl_ft.trainer.replica.live_state import LiveState
from torchtitan_rl_ft.trainer.replica.shards import local_shard, plain_name
from torchtitan_rl_ft.trainer.semi_sync.window_state import WindowState


def frozen_parameters(
    model_parts: Sequence[torch.nn.Module], reference: ReferencePolicy | None
) -> Tensors:
    """Call it before the first forward pass, after which FSDP may leave layers unsharded."""
    models = {f"frozen {i}": part for i, part in enumerate(model_parts)}
    if reference is not None and reference.model not in model_parts:
        models["reference"] = reference.model
    if reference is not None and reference.initial is not None:
        models["initial adapter"] = reference.initial
    return {
        plain_name(name): parameter
        for prefix, model in models.items()
        for name, parameter in model.named_parameters(prefix)
        if not parameter.requires_grad
    }


def replicated(
    state: LiveState, model: Model, updates: int, window: WindowState | None
) -> Replicated:
    """In semi-sync, each group has its own inner optimizer state, which is left out."""

    def frozen_shards() -> Tensors:
        return {name: local_shard(parameter) for name, parameter in model.frozen.items()}

    if window is None:
        return Replicated(
            weights=state.weights,
            optimizer=state.optimizer_state,
            frozen=frozen_shards,
            tower_changes=model.tower_changes,
            rehearse=lambda: rehearse(state.optimizers),
            one_update=updates == 1,
        )
    outer, names = window.outer, window.outer.names()

    def rehearse_outer() -> Expected:
        start = window.base()
        return rehearse([outer.optimizer], lambda parameter: start[names[id(parameter)]])

    return Replicated(
        weights=window.base,
        optimizer=lambda: {f"outer {name}": t for name, t in outer.tensors().items()},
        frozen=frozen_shards,
        tower_changes=model.tower_changes,
        rehearse=rehearse_outer,
        one_update=False,
    )
