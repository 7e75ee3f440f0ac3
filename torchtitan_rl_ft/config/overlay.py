"""Applies a job's values to a TorchTitan trainer config, and reads them back from one.

The config is rebuilt level by level with `dataclasses.replace`, so that every `__post_init__`
validates the new values.
"""

from __future__ import annotations

import copy
import dataclasses
import typing
from collections.abc import Callable
from typing import Any

from torchtitan_rl_ft.config.derived import mirror
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.trainer_options import LOSS_CHUNK, SKIP_LAYERS
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema

# Sections whose field in the trainer config has another name, and those without a field.
_FIELDS = {"profiling": "profiler"}
_WITHOUT_FIELD = {
    "job",
    "model",
    "lora",
    "data",
    "export",
    "observability",
    "otel",
    "chaos",
    "weights",
    "cluster",
}

ADDED = (mirror.KEY, LOSS_CHUNK, SKIP_LAYERS)
"""This package's keys in TorchTitan's sections. They are read from the job, and have no field."""

FLAT_OPTIMIZER = ("name", "lr", "beta1", "beta2", "eps", "weight_decay")


def apply(trainer_config: Any, resolved: Resolved) -> Any:
    """A copy of `trainer_config` with every value of the job that is not a default. The caller sets
    `model_spec`, which needs the model folder.

    Raises ConfigError naming the section that TorchTitan rejects.
    """
    changes: dict[str, Any] = {"dump_folder": str(resolved.run_folder.path)}
    path = resolved.sections.model.hf_assets_path
    if path:
        changes["hf_assets_path"] = path
    for section, values in _set_values(resolved).items():
        name = _FIELDS.get(section, section)
        if section in _WITHOUT_FIELD or not hasattr(trainer_config, name):
            continue
        current = getattr(trainer_config, name)
        special = _SPECIAL.get(section, _replaced)
        changes[name] = refusing(lambda c=current, v=values, s=special: s(c, v), resolved, section)
    return refusing(lambda: dataclasses.replace(trainer_config, **changes))


def read_values(trainer_config: Any) -> dict[str, dict[str, Any]]:
    """The value of each key of the schema in a trainer config: the inverse of `apply`."""
    found: dict[str, dict[str, Any]] = {}
    for section in load_schema().sections.values():
        name = _FIELDS.get(section.name, section.name)
        if section.name in _WITHOUT_FIELD or not hasattr(trainer_config, name):
            continue
        config = getattr(trainer_config, name)
        values = {k: _plain(getattr(config, k)) for k in section.keys if hasattr(config, k)}
        if section.name == "optimizer":
            values |= _flat_optimizer(values.pop("param_groups"), config)
        elif section.name == "activation_checkpoint":
            values["mode"] = _mode_of(config)
        found[section.name] = values
    return found


def _set_values(resolved: Resolved) -> dict[str, dict[str, Any]]:
    """The values that are not defaults, by section and key."""
    found: dict[str, dict[str, Any]] = {}
    for path, origin in resolved.origins.items():
        if not origin.is_default and path not in ADDED:
            section, _, key = path.partition(".")
            # A copy: the config must not share lists with the resolved job.
            found.setdefault(section, {})[key] = copy.deepcopy(resolved.get(path))
    if resolved.given("optimizer.param_groups") and resolved.get("optimizer.param_groups"):
        _yield_to_groups(found["optimizer"], resolved)
    return found


def _yield_to_groups(values: dict[str, Any], resolved: Resolved) -> None:
    """The user's parameter groups replace the flat keys that the user did not set. A group without
    a learning rate keeps the default, because PyTorch's is far higher."""
    if "lr" in values:
        for group in values["param_groups"]:
            group.setdefault("optimizer_kwargs", {}).setdefault("lr", values["lr"])
    for key in FLAT_OPTIMIZER:
        if not resolved.given(f"optimizer.{key}"):
            values.pop(key, None)


def refusing(build: Callable[[], Any], resolved: Resolved | None = None, section: str = "") -> Any:
    """Call `build`, and turn an error from TorchTitan's validation into a ConfigError that lists
    the values of `section` with their origins."""
    try:
        return build()
    except (ValueError, TypeError, AssertionError) as e:
        message = " ".join(str(e).split())
        if resolved is None:
            raise ConfigError(f"TorchTitan rejects the configuration: {message}") from e
        given = [
            p
            for p, o in resolved.origins.items()
            if p.startswith(f"{section}.") and not o.is_default
        ]
        values = "; ".join(resolved.where(p) for p in given)
        raise ConfigError(f"[{section}] is invalid: {message} ({values})") from e


def _replaced(config: Any, values: dict[str, Any]) -> Any:
    """A copy of `config` with `values`."""
    known = {f.name for f in dataclasses.fields(config)}
    missing = [key for key in values if key not in known]
    if missing:
        raise ValueError(f"{type(config).__qualname__} has no {missing[0]!r}")
    hints = typing.get_type_hints(type(config))
    return dataclasses.replace(config, **{k: _built(hints[k], v) for k, v in values.items()})


def _built(hint: Any, value: Any) -> Any:
    """Convert the tables of a `list[Dataclass]` field to that dataclass."""
    item = next(iter(typing.get_args(hint)), None)
    if isinstance(value, list) and item is not None and dataclasses.is_dataclass(item):
        return [typing.cast(type, item)(**v) if isinstance(v, dict) else v for v in value]
    return value


def _plain(value: Any) -> Any:
    """Convert dataclasses to tables and tuples to lists."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {f.name: _plain(getattr(value, f.name)) for f in dataclasses.fields(value)}
    if isinstance(value, list | tuple):
        return [_plain(v) for v in value]
    if isinstance(value, dict):
        return {k: _plain(v) for k, v in value.items()}
    return value


# [optimizer]: 0.2's flat keys on 0.3's parameter groups -------------------------------------


def _optimizer(config: Any, values: dict[str, Any]) -> Any:
    from torchtitan.components.optimizer import default_adamw

    flat = {k: v for k, v in values.items() if k in FLAT_OPTIMIZER}
    config = _replaced(config, {k: v for k, v in values.items() if k not in flat})
    if not flat:
        return config
    groups = config.param_groups or default_adamw().param_groups
    if len(groups) != 1:
        patterns = ", ".join(repr(g.pattern) for g in groups)
        raise ValueError(
            f"optimizer.{next(iter(flat))} needs a single parameter group, but there are "
            f"{len(groups)} ({patterns}): set optimizer.param_groups"
        )
    return dataclasses.replace(config, param_groups=[_regrouped(groups[0], flat)])


def _regrouped(group: Any, flat: dict[str, Any]) -> Any:
    """Apply flat keys to a parameter group. Changing the optimizer drops the settings that are
    specific to the old one, such as momentum or betas."""
    from torchtitan.components.optimizer import default_adamw

    name = flat.get("name", group.optimizer_name)
    kwargs = dict(group.optimizer_kwargs)
    if name != group.optimizer_name and name not in ("Adam", "AdamW"):
        kwargs = {k: kwargs[k] for k in ("lr", "weight_decay") if k in kwargs}
    elif name != group.optimizer_name and group.optimizer_name not in ("Adam", "AdamW"):
        kwargs = dict(default_adamw().param_groups[0].optimizer_kwargs) | {"lr": kwargs["lr"]}
    for key in ("lr", "eps", "weight_decay"):
        if key in flat:
            kwargs[key] = flat[key]
    if "beta1" in flat or "beta2" in flat:
        if name not in ("Adam", "AdamW"):
            raise ValueError(f"optimizer.beta1 and beta2 do not apply to optimizer.name = {name!r}")
        beta1, beta2 = kwargs.get("betas", (0.9, 0.95))
        kwargs["betas"] = (flat.get("beta1", beta1), flat.get("beta2", beta2))
    return dataclasses.replace(group, optimizer_name=name, optimizer_kwargs=kwargs)


def _flat_optimizer(groups: list[dict[str, Any]], config: Any) -> dict[str, Any]:
    """The groups as flat keys if those can express them, else as `param_groups`."""
    if not groups:
        return {}
    kwargs = dict(groups[0]["optimizer_kwargs"])
    betas = kwargs.pop("betas", None)
    names = {"name": groups[0]["optimizer_name"], **kwargs}
    if betas is not None:
        names |= {"beta1": betas[0], "beta2": betas[1]}
    if len(groups) == 1 and groups[0]["pattern"] == ".*" and set(names) <= set(FLAT_OPTIMIZER):
        return names
    return {"param_groups": groups}


# [activation_checkpoint]: a mode for 0.3's union of policies ----------------------------------


def _policies() -> dict[str, Any]:
    from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC, SelectiveAC

    return {
        "none": None,
        "selective": SelectiveAC.Config,
        "full": FullAC.Config,
        "memory_budget": MemoryBudgetAC.Config,
    }


def _mode_of(config: Any) -> str:
    for mode, cls in _policies().items():
        if type(config) is cls or (config is None and cls is None):
            return mode
    raise ConfigError(
        f"activation_checkpoint: {type(config).__qualname__} is not a TorchTitan policy"
    )


def _activation_checkpoint(config: Any, values: dict[str, Any]) -> Any:
    """The policy of `mode` (default: the one that the registry function chose)."""
    values = dict(values)
    mode = values.pop("mode", None)
    cls = type(config) if mode is None else _policies()[mode]
    if cls is None or config is None and mode is None:
        if values:
            raise ValueError(f"{next(iter(values))!r} needs activation checkpointing, which is off")
        return None
    if not isinstance(config, cls):
        config = cls()
    return _replaced(config, values)


# Other packages' policies pass through untouched unless the job names a mode.
_SPECIAL = {"optimizer": _optimizer, "activation_checkpoint": _activation_checkpoint}
