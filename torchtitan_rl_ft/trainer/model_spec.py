"""The TorchTitan model of a job, from an HF `config.json` or from TorchTitan's registry."""

from __future__ import annotations

from pathlib import Path

from torchtitan_rl_ft.models.families import FAMILIES, architecture_of
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config
from torchtitan_rl_ft.models.titan import DecoderAdapter, model_config
from torchtitan_rl_ft.trainer.titan import ModelSpec, Qwen3Model, parallelize_qwen3, qwen3_registry

__all__ = ["ModelConfigError", "build_model_spec"]


def build_model_spec(
    name: str, flavor: str, hf_assets_path: str, *, random_init: bool = True
) -> ModelSpec:
    """The model of `[model] name/flavor/hf_assets_path`. Raises ModelConfigError.

    The directory's config.json describes the model, and a registry flavor must match it in size.
    Without that file, as in a check before the download, a registry flavor is used as it is.
    """
    if name not in (*FAMILIES, "llama3") or (name != "qwen3" and flavor not in ("tiny", "hf")):
        raise ModelConfigError(
            f"model.name {name!r} with model.flavor {flavor!r} is not supported: leave both out, "
            f"config.json selects the family ({', '.join(FAMILIES)})"
        )
    directory = Path(hf_assets_path) if hf_assets_path else None
    if directory is not None and (directory / "config.json").exists():
        hf = read_hf_config(directory)
        model, name = model_config(architecture_of(hf), random_init=random_init), hf["model_type"]
        if flavor not in ("tiny", "hf"):
            _require_same_size(model, _registry_model(flavor), flavor, directory)
    elif flavor in ("tiny", "hf"):
        problem = "holds no config.json" if directory and directory.exists() else "does not exist"
        raise ModelConfigError(f"model.hf_assets_path {hf_assets_path!r} {problem}")
    else:
        model = _registry_model(flavor)
    return ModelSpec(
        name=name,
        flavor=flavor,
        model=model,
        parallelize_fn=parallelize_qwen3,
        pipelining_fn=None,
        post_optimizer_build_fn=None,
        state_dict_adapter=DecoderAdapter,
    )


def _registry_model(flavor: str) -> Qwen3Model.Config:
    try:
        config = qwen3_registry(flavor, attn_backend="flex").model
    except (KeyError, ValueError) as e:
        raise ModelConfigError(
            f"model.flavor {flavor!r}: TorchTitan's qwen3 has no such flavor ({e})"
        ) from None
    assert isinstance(config, Qwen3Model.Config)
    return config


def _require_same_size(
    ours: Qwen3Model.Config, stock: Qwen3Model.Config, flavor: str, directory: Path
) -> None:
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
