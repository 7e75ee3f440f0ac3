"""PEFT's folder format for LoRA adapters."""

from __future__ import annotations

import json
import math
import re
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.models.files import ADAPTER_FILE, read_header
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_json
from torchtitan_rl_ft.models.lora import Lora, Shapes, select_modules, short_names

ADAPTER_WEIGHTS = "adapter_model.safetensors"

# Any other option must be off, so that a variant which PEFT adds later is refused too.
_ANY_VALUE = {
    *("r", "lora_alpha", "use_rslora", "lora_dropout"),
    *("target_modules", "exclude_modules", "layers_to_transform", "layers_pattern"),
    *("auto_mapping", "base_model_name_or_path", "revision", "inference_mode", "peft_version"),
    *("megatron_core", "qalora_group_size", "runtime_config", "eva_config", "ensure_weight_tying"),
}
_ALLOWED: dict[str, tuple[Any, ...]] = {
    "peft_type": ("LORA",),
    "task_type": ("CAUSAL_LM",),
    "bias": ("none",),
    "init_lora_weights": (True, "gaussian", "eva", "orthogonal"),  # the others change the base
}
_MULTIMODAL = r"model\.language_model|language_model\.model"
_DECODER = re.compile(rf"^base_model\.model\.({_MULTIMODAL}|model)\.(?=layers\.)")


def peft_key(factor: str) -> str:
    """The name of a factor in the adapter's file."""
    return f"base_model.model.{_in_memory(factor)}.weight"


def peft_config(lora: Lora, shapes: Shapes, base: str) -> dict[str, Any]:
    """`shapes` are those of the model `base`."""
    targets = short_names(lora.modules)
    multimodal = any(re.match(_MULTIMODAL, name) for name in lora.modules)
    if multimodal or select_modules(shapes, targets) != lora.modules:  # short names select more
        targets = sorted(map(_in_memory, lora.modules))
    return {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base,
        "r": lora.rank,
        "lora_alpha": int(lora.alpha) if lora.alpha % 1 == 0 else lora.alpha,
        "lora_dropout": 0.0,
        "target_modules": targets,
        "bias": "none",
        "inference_mode": True,
    }


def read_config(folder: Path) -> dict[str, Any]:
    """Raises ModelConfigError."""
    for name in (ADAPTER_FILE, ADAPTER_WEIGHTS):
        if not (folder / name).is_file():
            raise ModelConfigError(
                f"{folder / name} does not exist: name a local folder that PEFT's save_pretrained "
                "wrote with safetensors"
            )
    config = read_json(folder / ADAPTER_FILE)
    for option, value in config.items():
        if value and option not in _ANY_VALUE and value not in _ALLOWED.get(option, ()):
            raise ModelConfigError(
                f"{ADAPTER_FILE}: {option} = {json.dumps(value)[:120]} is not supported; merge "
                "the adapter into its base model (PEFT's merge_and_unload) and train that"
            )
    for option, kinds in (("r", (int,)), ("lora_alpha", (int, float))):
        if type(value := config.get(option)) not in kinds or not 0 < config[option] < math.inf:
            kind = "number" if float in kinds else "integer"
            raise ModelConfigError(f"{ADAPTER_FILE}: {option} = {value!r} is not a positive {kind}")
    return config


def read_adapter(folder: Path, shapes: Shapes) -> Lora:
    """The adapter in `folder`, for a model with these tensors. Raises ModelConfigError, OSError."""
    config, linears = read_config(folder), select_modules(shapes)
    rank, alpha = config["r"], float(config["lora_alpha"])
    if config.get("use_rslora"):
        alpha *= math.sqrt(rank)
    keys = stored_keys(folder, Lora(rank, alpha, linears))
    adapted = {factor.rpartition(".")[0] for factor in keys}
    lora = Lora(rank, alpha, {name: shape for name, shape in linears.items() if name in adapted})
    if (missing := lora.factor_shapes().keys() - keys.keys()) or not keys:
        lacks = peft_key(min(missing)) if keys else "tensors"
        raise ModelConfigError(f"{ADAPTER_WEIGHTS} has no {lacks}: save the adapter again")
    return lora


def stored_keys(folder: Path, lora: Lora) -> dict[str, str]:
    """A factor of `lora` -> its name in the file. The adapter of a multimodal model may come from
    its text model alone. Raises ModelConfigError, OSError."""
    shapes, found = lora.factor_shapes(), {}
    factors = {_DECODER.sub("", peft_key(factor)): factor for factor in shapes}
    for key, (dtype, shape) in read_header(folder / ADAPTER_WEIGHTS).items():
        if (factor := factors.get(_DECODER.sub("", key))) is None:
            raise ModelConfigError(
                f"the adapter holds {key}, but only {', '.join(short_names(lora.modules))} of "
                "this model's decoder layers can be adapted: check the base model, or merge the "
                "adapter into it (PEFT's merge_and_unload)"
            )
        if tuple(shape) != shapes[factor] or dtype not in ("F64", "F32", "BF16", "F16"):
            raise ModelConfigError(
                f"{key} is {dtype} {shape}, but this model needs floats of shape "
                f"{list(shapes[factor])} at rank {lora.rank}: use the adapter's own base model"
            )
        found[factor] = key
    return found


def _in_memory(name: str) -> str:
    """PEFT names modules as transformers holds them, which differs from Gemma 3's files."""
    return re.sub(rf"^({_MULTIMODAL})", "model.language_model", name)
