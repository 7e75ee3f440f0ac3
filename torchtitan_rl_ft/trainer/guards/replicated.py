"""Which of a trainer's tensors are equal in all groups, in each mode of training."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch

from torchtitan_rl_ft.trainer.guards.state_check import Replicated, Tensors
from torchtitan_rl_ft.trainer.guards.update_rehearsal import Expected, rehearse
from torchtitan_rl_ft.trainer.losses.reference import ReferencePolicy
from torchtitan_rl_ft.trainer.replica.live_state import LiveState
from torchtitan_rl_ft.trainer.replica.shards import local_shard, plain_name
from torchtitan_rl_ft.trainer.semi_sync.outer_optimizer import OuterOptimizer
from torchtitan_rl_ft.trainer.semi_sync.windows import WindowAttempt


def frozen_parameters(
    model_parts: Sequence[torch.nn.Module], reference: ReferencePolicy | None
) -> Tensors:
    """Call it before the first forward pass, after which FSDP may leave layers unsharded."""
    models = {f"frozen {i}": part for i, part in enumerate(model_parts)}
    if reference is not None and reference.model not in model_parts:
        models["reference"] = reference.model
    return {
        plain_name(name): parameter
        for prefix, model in models.items()
        for name, parameter in model.named_parameters(prefix)
        if not parameter.requires_grad
    }


def replicated(
    state: LiveState,
    frozen: Tensors,
    optimizers: Iterable[torch.optim.Optimizer],
    updates: int,
    window: WindowAttempt | None,
    outer: OuterOptimizer | None,
) -> Replicated:
    """In semi-sync, each group has its own inner optimizer state, which is left out."""

    def frozen_shards() -> Tensors:
        return {name: local_shard(parameter) for name, parameter in frozen.items()}

    if window is None or outer is None:
        return Replicated(
            weights=state.weights,
            optimizer=state.optimizer_state,
            frozen=frozen_shards,
            rehearse=lambda: rehearse(optimizers),
            one_update=updates == 1,
        )
    names = outer.names()

    def base() -> Tensors:
        tensors = window.replicated_tensors()
        return {name: tensors[name] for name in names.values()}

    def rehearse_outer() -> Expected:
        start = base()
        return rehearse([outer.optimizer], lambda parameter: start[names[id(parameter)]])

    return Replicated(
        weights=base,
        optimizer=lambda: {f"outer {name}": t for name, t in outer.tensors().items()},
        frozen=frozen_shards,
        rehearse=rehearse_outer,
        one_update=False,
    )
