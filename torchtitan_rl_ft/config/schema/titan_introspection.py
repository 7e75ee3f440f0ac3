"""Writes `titan_schema.json`, the names, types and defaults of TorchTitan's keys.

The snapshot lets a TOML file be checked without importing torch. A test compares it with the
installed TorchTitan. To regenerate it, run this module with `python -m`.
"""

from __future__ import annotations

import dataclasses
import json
import typing
from importlib.metadata import version
from typing import Any

import msgspec

from torchtitan_rl_ft.config.planning.trainer_options import GPU_CHUNK_TOKENS
from torchtitan_rl_ft.config.schema.keys import TITAN_SNAPSHOT, default_of
from torchtitan_rl_ft.config.schema.value_types import ValueType

AC_MODES = ("none", "selective", "full", "memory_budget")


def introspect() -> dict[str, Any]:
    """The snapshot of the installed TorchTitan, with the keys of `overlay.ADDED`. Imports torch."""
    from torchtitan.components.checkpoint import CheckpointManager
    from torchtitan.components.metrics import MetricsProcessor
    from torchtitan.components.optimizer import LRSchedulersContainer
    from torchtitan.config import configs
    from torchtitan.tools.profiler import Profiler

    checkpoint = _section(CheckpointManager.Config)
    checkpoint["keys"]["mirror"] = _key(ValueType.of(str), "")
    training = _section(configs.TrainingConfig)
    training["keys"]["loss_chunk_tokens"] = _key(ValueType.of(int), GPU_CHUNK_TOKENS)
    return {
        "torchtitan": version("torchtitan"),
        "sections": {
            "training": training,
            "optimizer": _optimizer(),
            "lr_scheduler": _section(LRSchedulersContainer.Config),
            "parallelism": _section(configs.ParallelismConfig),
            "checkpoint": checkpoint,
            "activation_checkpoint": _activation_checkpoint(),
            "compile": _section(configs.CompileConfig),
            "comm": _section(configs.CommConfig),
            "metrics": _section(MetricsProcessor.Config),
            "profiling": _section(Profiler.Config),
            "debug": _section(configs.DebugConfig),
        },
    }


def _section(*classes: type) -> dict[str, Any]:
    """The keys of config classes, without fields that TOML cannot express, such as callables."""
    keys: dict[str, Any] = {}
    for cls in classes:
        hints = typing.get_type_hints(cls)
        for f in dataclasses.fields(cls):
            try:
                keys[f.name] = _key(ValueType.of(hints[f.name]), default_of(f))
            except TypeError:
                continue
    return {"keys": keys}


def _key(kind: ValueType, default: Any) -> dict[str, Any]:
    return {"type": msgspec.to_builtins(kind), "default": default}


def _optimizer() -> dict[str, Any]:
    """TorchTitan 0.3's keys, plus 0.2's flat keys for a job with one parameter group."""
    from torchtitan.components.optimizer import OptimizersContainer, default_adamw

    group = default_adamw().param_groups[0]
    kwargs = dict(group.optimizer_kwargs)
    beta1, beta2 = kwargs.pop("betas")
    flat = {"name": group.optimizer_name, "beta1": beta1, "beta2": beta2, **kwargs}
    section = _section(OptimizersContainer.Config)
    keys = {name: _key(ValueType.of(type(value)), value) for name, value in flat.items()}
    return {"keys": {**keys, **section["keys"]}}


def _activation_checkpoint() -> dict[str, Any]:
    """The keys of all policies, and the choice between them."""
    from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC, SelectiveAC

    section = _section(FullAC.Config, SelectiveAC.Config, MemoryBudgetAC.Config)
    mode = _key(ValueType("str", choices=AC_MODES), "selective")
    skip_layers = _key(ValueType.of(int), 0)
    return {"keys": {"mode": mode, "skip_layers": skip_layers, **section["keys"]}}


def to_text(snapshot: dict[str, Any]) -> str:
    return json.dumps(snapshot, indent=1, allow_nan=False) + "\n"


if __name__ == "__main__":
    TITAN_SNAPSHOT.write_text(to_text(introspect()))
    print(f"wrote {TITAN_SNAPSHOT}")
