"""Makes a model's routers report the experts that they choose, and accept others in their place.

A router is a module whose class name ends in "Router". It must choose with one call of
`torch.topk` over all experts, and return those indices. Only the result of that call is replaced,
so the router's own code computes the weights of the experts, and gets their gradients.

Dimension key: T tokens, N routers, K experts of a token, E experts, W = N * K.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Generator
from typing import Any, override

import torch
from torch.distributed.tensor import DTensor
from torch.overrides import TorchFunctionMode

from torchtitan_rl_ft.models.architecture import Experts
from torchtitan_rl_ft.models.hf_config import ModelConfigError

FREE = -1
"""In the place of a token's experts, it lets the router choose."""

_REMEDY = "set rl.routing_replay = false"


class Routers:
    """The routers of a model. Every pass must run inside `replaying`, so that each kind of pass
    needs only one compiled graph. A pass without gradients keeps its experts for `take`."""

    def __init__(self, model: torch.nn.Module, experts: Experts) -> None:
        """Changes the routers of `model`. Raises ModelConfigError, as does a later pass through a
        router of an unknown kind."""
        self._routers: list[Any] = [
            module for module in model.modules() if type(module).__name__.endswith("Router")
        ]
        if not self._routers:
            raise ModelConfigError(f"routing replay finds no router in this model: {_REMEDY}")
        self._active = experts.active
        for router in self._routers:
            router.__class__ = _replaying(type(router), experts.count, experts.active)
            router.chosen_TK = router.replayed_TK = None

    def take(self) -> torch.Tensor:
        """The experts [T, N, K] of the last pass without gradients, in the smallest dtype."""
        chosen_TNK = torch.stack([router.chosen_TK for router in self._routers], dim=1)
        for router in self._routers:
            router.chosen_TK = None
        return chosen_TNK

    def free(self, tokens: int, device: torch.device) -> torch.Tensor:
        """Routes [T, N, K] that leave every choice to the routers."""
        shape = tokens, len(self._routers), self._active
        return torch.full(shape, FREE, dtype=torch.int16, device=device)

    def from_engine(self, routes_TW: torch.Tensor) -> torch.Tensor:
        """Convert rows as models/token_records/routes.py defines them into routes [T, N, K]."""
        routes_TNK = routes_TW.view(len(routes_TW), len(self._routers), self._active).short()
        # The last expert of a layer is its highest, so it is 0 only if the routes are unknown.
        return routes_TNK.masked_fill(routes_TNK[..., -1:] == 0, FREE)

    @contextlib.contextmanager
    def replaying(self, routes_TNK: torch.Tensor) -> Generator[None]:
        """Enclose the backward pass too, because it may recompute the layers."""
        try:
            for router, routes_TK in zip(self._routers, routes_TNK.unbind(1), strict=True):
                # A compiled layer would depend on the layout of a view.
                router.replayed_TK = routes_TK.clone(memory_format=torch.contiguous_format)
                router.chosen_TK = None
            yield
        finally:
            for router in self._routers:
                router.replayed_TK = None


class _Choice(TorchFunctionMode):
    """Intercepts the choice of `active` out of `count` experts."""

    def __init__(self, count: int, active: int, replayed_TK: torch.Tensor | None) -> None:
        super().__init__()
        self._sizes, self._replayed_TK = (count, active), replayed_TK
        self.made: list[torch.Tensor] = []

    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func is not torch.topk or (args[0].shape[-1], result[1].shape[-1]) != self._sizes:
            return result
        scores, ids = result
        if self._replayed_TK is not None:
            ids = _replaced(ids, self._replayed_TK)
            scores = args[0].gather(-1, ids)
        self.made.append(ids)
        return torch.return_types.topk((scores, ids))


def _replaced(ids: torch.Tensor, replayed_TK: torch.Tensor) -> torch.Tensor:
    if isinstance(ids, DTensor):
        local = _replaced(ids.to_local(), replayed_TK)
        mesh, placements = ids.device_mesh, ids.placements
        return DTensor.from_local(local, mesh, placements, shape=ids.shape, stride=ids.stride())
    replayed = replayed_TK.view_as(ids)
    return ids.where(replayed == FREE, replayed)


@functools.cache
def _replaying(router: Any, count: int, active: int) -> type:
    """One class for all layers, so that they share their compiled code."""
    dtype = torch.uint8 if count <= 256 else torch.int16
    unknown = (
        f"routing replay does not support {router.__name__}, which does not return the indices of "
        f"one torch.topk of {active} out of {count} experts: {_REMEDY}"
    )

    class ReplayingRouter(router):
        chosen_TK: torch.Tensor | None
        replayed_TK: torch.Tensor | None

        def forward(self, *args: Any, **kwargs: Any) -> Any:
            choice = _Choice(count, active, self.replayed_TK)
            with choice:
                outputs = super().forward(*args, **kwargs)
            if len(choice.made) != 1 or not any(each is choice.made[0] for each in outputs):
                raise ModelConfigError(unknown)
            if not torch.is_grad_enabled():
                ids = choice.made[0]
                local = ids.to_local() if isinstance(ids, DTensor) else ids
                self.chosen_TK = local.reshape(-1, active).to(dtype)
            return outputs

    return ReplayingRouter
