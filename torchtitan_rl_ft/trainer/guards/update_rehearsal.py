"""Computes an optimizer's update a second time, in other memory, to check the real one."""

from __future__ import annotations

import copy
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from torchtitan_rl_ft.trainer.guards.state_hashes import hash_each
from torchtitan_rl_ft.trainer.replica.shards import local_shard

logger = logging.getLogger(__name__)

Expected = list[tuple[torch.Tensor, int]]
"""Live shards, each with the hash that it should have after the update."""


def rehearse(
    optimizers: Iterable[torch.optim.Optimizer],
    start_of: Callable[[torch.Tensor], torch.Tensor] = lambda parameter: parameter,
) -> Expected:
    """Step a copy of one parameter at a time. `start_of` gives the value that the real update will
    start from. The result is empty if the optimizer cannot be copied, or memory is short."""
    shards: list[torch.Tensor] = []

    def results() -> Iterator[torch.Tensor]:
        for optimizer, group in ((o, g) for o in optimizers for g in o.param_groups):
            for parameter in (p for p in group["params"] if p.grad is not None):
                for shard, result in _step_copy(optimizer, group, parameter, start_of(parameter)):
                    shards.append(shard)
                    yield result

    try:
        values = hash_each(results())
    except (RuntimeError, AttributeError, LookupError) as e:
        logger.warning("the optimizer's update cannot be computed a second time: %s", e)
        return []
    return list(zip(shards, values, strict=True))


def _step_copy(
    optimizer: torch.optim.Optimizer,
    group: dict[str, Any],
    parameter: torch.Tensor,
    start: torch.Tensor,
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    live = optimizer.state.get(parameter, {})
    value, state = _copied(start), {key: _copied(entry) for key, entry in live.items()}
    value.grad = _copied(parameter.grad)
    second = copy.copy(optimizer)  # without its hooks
    second.param_groups = [{**group, "params": [value]}]
    second.state = defaultdict(dict, {value: state})
    second.step()
    for real, rehearsed in [(parameter, value), *((live[key], state[key]) for key in live)]:
        if isinstance(real, torch.Tensor):
            yield local_shard(real.detach()), rehearsed


def _copied(value: Any) -> Any:
    is_tensor = isinstance(value, torch.Tensor)
    return local_shard(value.detach()).clone() if is_tensor else copy.deepcopy(value)
