"""TorchTitan's optimizers, plus plain SGD, which keeps no state between steps."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, override

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from torchtitan_rl_ft.trainer.titan import LRSchedulersContainer, OptimizersContainer


class RLOptimizers(OptimizersContainer):
    @dataclass(kw_only=True, slots=True)
    class Config(OptimizersContainer.Config):
        pass

    @staticmethod
    @override
    def _resolve_optimizer_factory(name: str) -> Callable[..., Optimizer]:
        if name == "SGD":
            return _sgd
        return OptimizersContainer._resolve_optimizer_factory(name)


def hold_final_rate(schedulers: LRSchedulersContainer, steps: int) -> None:
    """Keep the rate that the schedule has after `steps`. TorchTitan's would turn negative, rise
    again or fail an assertion."""
    for scheduler in schedulers:
        if isinstance(scheduler, LambdaLR):
            factors = scheduler.lr_lambdas
            scheduler.lr_lambdas = [lambda step, f=f: f(min(step, steps)) for f in factors]


def _sgd(groups: list[dict[str, Any]], **kwargs: Any) -> Optimizer:
    """Never fused, because PyTorch has no fused SGD for sharded tensors."""
    unfused = [{**g, "fused": False, "foreach": True} if g.get("fused") else g for g in groups]
    return torch.optim.SGD(unfused, **kwargs)
