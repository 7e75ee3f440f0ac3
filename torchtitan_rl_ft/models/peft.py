"""PEFT's folder format for LoRA adapters."""

from __future__ import annotations

import json
import math
import re
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.models.architecture import Architecture
from torchtitan_rl_ft.models.families.wrapped import WRAPPED
from torchtitan_rl_ft.models.files import ADAPTER_FILE
from torchtitan_rl_ft.models.headers import raw_header, read_header
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_json
from torchtitan_rl_ft.models.hub import is_hub_name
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
# What differs between the writers of a key: the modules around the layers, and the adapter's name.
_VARYING = re.compile(r"^((base_|language_|text_)?model\.)+|(\.default)?\.weight$")
_TOWERS = {
    _VARYING.sub("", prefix).partition(".")[0] for f in WRAPPED.values() for prefix in f.carried
}


def peft_key(factor: str) -> str:
    """The name of a factor in the adapter's file."""
    return f"base_model.model.{_in_memory(factor)}.weight"


def in_text_model(name: str) -> str:
    """A key or module of a multimodal model, as its text-only class names it."""
    return name.replace("model.language_model.", "model.", 1)


def is_for_text_model(folder: Path, lora: Lora) -> bool:
    """Whether an adapter of a multimodal model was made with its text-only class, which is what
    `AutoModelForCausalLM` loads of Qwen3.5. Raises ModelConfigError, OSError."""
    return all(
        in_text_model(factor) != factor and "language_model." not in key
        for factor, key in stored_keys(folder, lora).items()
    )


def exported_name(name: str, model: Architecture, text_only: bool) -> str:
    """A module or a `peft_key`, as the class that loads the adapter names it."""
    if text_only:
        return in_text_model(name)
    if model.has_tower and model.decoder == "model.":  # Qwen2.5-VL's files lack a level
        return name.replace("model.layers.", "model.language_model.layers.", 1)
    return _in_memory(name)


def peft_config(lora: Lora, model: Architecture, base: str, text_only: bool) -> dict[str, Any]:
    """The adapter_config.json for the `model` that is named `base`."""
    targets, shapes = short_names(lora.modules), model.tensor_shapes()
    # Short names could select more layers. PEFT also applies "up_proj" to the routed experts.
    in_experts = model.experts and not {"gate_proj", "up_proj", "down_proj"}.isdisjoint(targets)
    if model.has_tower or in_experts or select_modules(shapes, targets) != lora.modules:
        targets = sorted(exported_name(name, model, text_only) for name in lora.modules)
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


def other_base(config: dict[str, Any], model: str) -> str | None:
    """Describe the problem if the adapter names another Hub model than `model`. A local path says
    nothing about the weights."""
    base = config.get("base_model_name_or_path")
    are_names = isinstance(base, str) and is_hub_name(base) and is_hub_name(model)
    if are_names and str(base).lower() != model.lower():
        return (
            f"the adapter was trained on {base}, and the job's model is {model}: name that base in "
            "model.hf_assets_path. If both have the same weights, change base_model_name_or_path "
            f"in {ADAPTER_FILE}"
        )
    return None


def read_adapter(folder: Path, shapes: Shapes) -> Lora:
    """The adapter in `folder`, for a model with these tensors. Raises ModelConfigError, OSError."""
    config, linears = read_config(folder), select_modules(shapes)
    rank, alpha = config["r"], float(config["lora_alpha"])
    if config.get("use_rslora"):
        alpha *= math.sqrt(rank)
    keys = stored_keys(folder, Lora(rank, alpha, linears))
    adapted = {factor.rpartition(".")[0] for factor in keys}
    lora = Lora(rank, alpha, {name: shape for name, shape in linears.items() if name in adapted})
    missing = lora.factor_shapes().keys() - keys.keys()
    if missing or not keys:
        lacks = peft_key(min(missing)) if keys else "tensors"
        raise ModelConfigError(f"{ADAPTER_WEIGHTS} has no {lacks}: save the adapter again")
    return lora


def stored_keys(folder: Path, lora: Lora) -> dict[str, str]:
    """A factor of `lora` -> its name in the file. The adapter of a multimodal model may come from
    its text model alone, or have untrained factors for its vision tower.

    Raises ModelConfigError, OSError.
    """
    shapes, found = lora.factor_shapes(), {}
    factors = {_VARYING.sub("", factor): factor for factor in shapes}
    for key, (dtype, shape) in _without_towers(folder / ADAPTER_WEIGHTS).items():
        factor = factors.get(_VARYING.sub("", key))
        if factor is None:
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
        if found.setdefault(factor, key) != key:
            raise ModelConfigError(
                f"the adapter holds both {found[factor]} and {key}: save the adapter again"
            )
    return found


def _without_towers(path: Path) -> dict[str, tuple[str, list[int]]]:
    """The header without the factors of a vision tower. Targets such as `q_proj` match the tower
    too, but training on text leaves its B at zero, so they have no effect."""
    tensors = read_header(path)
    with open(path, "rb") as file:
        header, data = raw_header(file), file.tell()
        for key in list(tensors):
            words = _VARYING.sub("", key).split(".")
            if words[0] not in _TOWERS or words[-1] not in ("lora_A", "lora_B"):
                continue
            start, end = header[key]["data_offsets"]
            file.seek(data + start)
            if words[-1] == "lora_B" and file.read(end - start) != bytes(end - start):
                raise ModelConfigError(
                    f"the adapter has trained {key}, but only the text model can be adapted: "
                    "merge the adapter into its base model (PEFT's merge_and_unload) and train that"
                )
            del tensors[key]
    return tensors


def _in_memory(name: str) -> str:
    """PEFT names modules as transformers holds them, which differs from Gemma 3's files."""
    return re.sub(rf"^({_MULTIMODAL})", "model.language_model", name)
