"""The live training state, which a donor group sends and a healing group loads.

TorchTitan sends an optimizer state that it cached at the start, so a healed group keeps a stale
learning rate. It also calls `model.state_dict()` during FSDP's forward pass, which crashes the
donor. This class reads the local shards between steps, and loads into them in place.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from torchtitan_rl_ft.trainer.replica.shards import local_shard, plain_name
from torchtitan_rl_ft.trainer.titan import (
    LRSchedulersContainer,
    OptimizersContainer,
    init_optim_state,
)


class StateMismatch(Exception):
    """A peer's state does not fit this group's model or optimizer."""


class LiveState:
    """Trained parameters, persistent buffers, optimizers and schedulers of one rank."""

    def __init__(
        self,
        model_parts: list[torch.nn.Module],
        optimizers: OptimizersContainer,
        lr_schedulers: LRSchedulersContainer,
        outer: Callable[[], dict[str, torch.Tensor]] = dict,
    ) -> None:
        """`outer` returns the local shards of the outer optimizer's state, in semi-sync."""
        self._parameters: dict[str, torch.Tensor] = {}
        for i, part in enumerate(model_parts):
            # Other buffers are caches or statistics, which may differ between groups.
            persistent = {id(t) for t in part.state_dict(keep_vars=True).values()}
            buffers = [(n, b) for n, b in part.named_buffers() if id(b) in persistent]
            trained = [(n, p) for n, p in part.named_parameters() if p.requires_grad]
            for name, tensor in [*trained, *buffers]:
                self._parameters[f"{i}.{plain_name(name)}"] = local_shard(tensor.detach())
        self.optimizers = optimizers
        for optimizer in self.optimizers:
            init_optim_state(optimizer)
        # That made gradients, whose memory FSDP's own cannot reuse: they are on another stream.
        torch.cuda.empty_cache()
        self.lr_schedulers = lr_schedulers
        self._outer = outer

    def state_dict(self) -> dict[str, Any]:
        """References to live tensors plus plain values; valid until the next optimizer step."""
        return {
            "parameters": dict(self._parameters),
            "optimizers": [self._optimizer_tensors(o) for o in self.optimizers],
            "param_groups": [[_scalars(g) for g in o.param_groups] for o in self.optimizers],
            "lr_scheduler": self.lr_schedulers.state_dict(),
            "outer": self._outer(),
        }

    def optimizer_tensors(self) -> list[torch.Tensor]:
        """Live shards of the optimizers' state, in a fixed order."""
        return [t for o in self.optimizers for t in self._optimizer_tensors(o).values()]

    def tensors(self) -> dict[str, torch.Tensor]:
        """The tensors that are equal in all groups at the same step, by name."""
        return self.weights() | self.optimizer_state()

    def all_tensors(self) -> dict[str, torch.Tensor]:
        """With the outer optimizer's state."""
        return self.tensors() | {f"outer {name}": t for name, t in self._outer().items()}

    def weights(self) -> dict[str, torch.Tensor]:
        """The trained parameters and the persistent buffers."""
        return dict(self._parameters)

    def optimizer_state(self) -> dict[str, torch.Tensor]:
        found: dict[str, torch.Tensor] = {}
        for i, optimizer in enumerate(self.optimizers):
            found |= {
                f"optimizer {i}.{k}": t for k, t in self._optimizer_tensors(optimizer).items()
            }
        return found

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Copy a peer's state in place. Tensors that were received in place are skipped.
        Raises StateMismatch before this call changes anything."""
        own = self.state_dict()
        pairs = _match(own["parameters"], state["parameters"], "model")
        pairs += _match(own["outer"], state["outer"], "outer optimizer")
        for mine, theirs in zip(own["optimizers"], state["optimizers"], strict=True):
            pairs += _match(mine, theirs, "optimizer")
        with torch.no_grad():
            for mine, theirs in pairs:
                if mine is not theirs:
                    mine.copy_(theirs)
        self.lr_schedulers.load_state_dict(state["lr_scheduler"])
        for optimizer, groups in zip(self.optimizers, state["param_groups"], strict=True):
            for group, values in zip(optimizer.param_groups, groups, strict=True):
                group.update(values)

    def reset_optimizer(self) -> None:
        """Zero the optimizer state and rewind the scheduler to step 0."""
        with torch.no_grad():
            for optimizer in self.optimizers:
                for tensor in self._optimizer_tensors(optimizer).values():
                    tensor.zero_()
            for tensor in self._outer().values():
                tensor.zero_()
        self.lr_schedulers.load_state_dict({"last_epoch": 0})

    @staticmethod
    def _optimizer_tensors(optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
        tensors = {}
        for i, group in enumerate(optimizer.param_groups):
            for j, p in enumerate(group["params"]):
                for key, value in optimizer.state[p].items():
                    if isinstance(value, torch.Tensor):
                        tensors[f"{i}.{j}.{key}"] = local_shard(value)
        return tensors


def _scalars(group: dict[str, Any]) -> dict[str, Any]:
    """The hyper-parameters of a param group, the live learning rate among them."""
    plain = (bool, int, float, str, type(None))
    return {
        k: v
        for k, v in group.items()
        if isinstance(v, plain) or (isinstance(v, tuple) and all(isinstance(x, plain) for x in v))
    }


def _match(
    own: dict[str, torch.Tensor], theirs: dict[str, torch.Tensor], what: str
) -> list[tuple[torch.Tensor, torch.Tensor]]:
    if own.keys() != theirs.keys():
        odd = sorted(own.keys() ^ theirs.keys())
        raise StateMismatch(f"{what} state differs in {len(odd)} entries, first {odd[0]!r}")
    for name, tensor in own.items():
        if tensor.shape != theirs[name].shape:
            raise StateMismatch(
                f"{what} tensor {name!r} is {tuple(theirs[name].shape)}, ours {tuple(tensor.shape)}"
            )
    return [(tensor, theirs[name]) for name, tensor in own.items()]
