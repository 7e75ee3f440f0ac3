"""The TorchTitan model of a job, from an HF `config.json` or from TorchTitan's registry."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from torchtitan_rl_ft.models.families import SUPPORTED, read_architecture
from torchtitan_rl_ft.models.families.wrapped import WrappedArchitecture
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config
from torchtitan_rl_ft.models.titan import DecoderAdapter, model_config
from torchtitan_rl_ft.models.wrapper import (
    WrappedAdapter,
    WrappedDecoder,
    parallelize_wrapped,
    wrapped_config,
)
from torchtitan_rl_ft.trainer.titan import ModelSpec, Qwen3Model, parallelize_qwen3, qwen3_registry

__all__ = ["ModelConfigError", "build_model_spec"]


def build_model_spec(
    name: str,
    flavor: str,
    hf_assets_path: str,
    *,
    random_init: bool = True,
    custom: ModelSpec | None = None,
) -> ModelSpec:
    """The model of `[model] name/flavor/hf_assets_path`. Raises ModelConfigError.

    The directory's config.json describes the model, and a registry flavor must match it in size.
    Without that file, as in a check before the download, a registry flavor is used as it is.
    `custom`, a registry function's model, is used instead if the engines can serve its weights.
    """
    if name not in (*SUPPORTED, "llama3") or (name != "qwen3" and flavor not in ("tiny", "hf")):
        raise ModelConfigError(
            f"model.name {name!r} with model.flavor {flavor!r} is not supported: leave both out, "
            f"config.json selects the family ({', '.join(SUPPORTED)})"
        )
    directory = Path(hf_assets_path) if hf_assets_path else None
    if directory is not None and (directory / "config.json").exists():
        arch, name = read_architecture(directory), read_hf_config(directory)["model_type"]
        if isinstance(arch, WrappedArchitecture):
            model = wrapped_config(arch)
        else:
            model = model_config(arch, random_init=random_init)
        if flavor not in ("tiny", "hf"):
            _require_same_size(model, _registry_model(flavor), flavor, directory)
    elif flavor in ("tiny", "hf"):
        problem = "holds no config.json" if directory and directory.exists() else "does not exist"
        raise ModelConfigError(f"model.hf_assets_path {hf_assets_path!r} {problem}")
    else:
        model = _registry_model(flavor)
    wrapped = isinstance(model, WrappedDecoder.Config)
    spec = ModelSpec(
        name=name,
        flavor=flavor,
        model=model,
        parallelize_fn=parallelize_wrapped if wrapped else parallelize_qwen3,
        pipelining_fn=None,
        post_optimizer_build_fn=None,
        state_dict_adapter=WrappedAdapter if wrapped else DecoderAdapter,
    )
    if custom is None:
        return spec
    why = next(_why_not_publishable(custom, spec), None)
    if why:
        raise ModelConfigError(
            f"the registry function's model_spec cannot be published to engines that serve "
            f"{hf_assets_path}: {why}. Remove it, or start from {__name__}.build_model_spec and "
            "keep the parameters and the architecture"
        )
    return dataclasses.replace(custom, name=name, flavor=flavor)  # checkpoints store the flavor


def _why_not_publishable(custom: ModelSpec, stock: ModelSpec) -> Iterator[str]:
    yield from _differences(custom.model, stock.model, "model")
    if custom.state_dict_adapter is not stock.state_dict_adapter:
        yield "it has another state_dict_adapter"
    with torch.device("meta"):
        theirs, ours = (
            {(name, p.shape) for name, p in spec.model.build().state_dict().items()}
            for spec in (custom, stock)
        )
    for name, _ in sorted(theirs ^ ours):
        yield f"it adds, removes or reshapes {name}"


def _differences(theirs: Any, ours: Any, path: str) -> Iterator[str]:
    """A config may be replaced by a subclass with the same values, as model converters do."""
    if dataclasses.is_dataclass(ours) and isinstance(theirs, type(ours)):
        for name in (f.name for f in dataclasses.fields(ours) if f.name != "param_init"):
            yield from _differences(getattr(theirs, name), getattr(ours, name), f"{path}.{name}")
    elif dataclasses.is_dataclass(ours):
        yield f"{path} is a {type(theirs).__qualname__}, not a {type(ours).__qualname__}"
    elif isinstance(ours, list):
        if len(theirs) != len(ours):
            yield f"{path} has {len(theirs)} entries, not {len(ours)}"
        for i, (their, our) in enumerate(zip(theirs, ours, strict=False)):
            yield from _differences(their, our, f"{path}[{i}]")
    elif theirs != ours:
        yield f"{path} is {theirs!r:.80}, not {ours!r:.80}"


def _registry_model(flavor: str) -> Qwen3Model.Config:
    try:
        config = qwen3_registry(flavor, attn_backend="flex").model
    except (KeyError, ValueError) as e:
        raise ModelConfigError(
            f"model.flavor {flavor!r}: TorchTitan's qwen3 has no such flavor ({e})"
        ) from None
    assert isinstance(config, Qwen3Model.Config)
    return config


def _require_same_size(ours: Any, stock: Qwen3Model.Config, flavor: str, directory: Path) -> None:
    for field in ("dim", "vocab_size"):
        if getattr(ours, field) != getattr(stock, field):
            raise ModelConfigError(
                f"model.flavor {flavor!r} has {field} {getattr(stock, field)}, but "
                f"{directory}/config.json has {getattr(ours, field)}"
            )
    if len(ours.layers) != len(stock.layers):
        raise ModelConfigError(
            f"model.flavor {flavor!r} has {len(stock.layers)} layers, but {directory}/config.json "
            f"has {len(ours.layers)}"
        )
