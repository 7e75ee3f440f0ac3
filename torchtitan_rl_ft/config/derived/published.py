"""The dtypes in which a job's weights are published and exported."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

ITEM_BYTES = {"float32": 4, "bfloat16": 2, "float16": 2}

_SGLANG_ALIASES = {"half": "float16", "float": "float32"}


def common_dtype(dtypes: Iterable[str], *, external: bool) -> str | None:
    """The dtype of all engines that take versions, given SGLang's --dtype of each group. None if
    they differ or one is unknown, as that of an external engine is."""
    found = {_SGLANG_ALIASES.get(dtype, dtype) for dtype in dtypes}
    return found.pop() if len(found) == 1 and found <= ITEM_BYTES.keys() and not external else None


def narrowed(trained: str, engines: str | None) -> str:
    """The engines' dtype if it saves bytes. Otherwise each engine casts the weights itself."""
    return engines if engines and ITEM_BYTES[engines] < ITEM_BYTES[trained] else trained


def trained_dtype(resolved: Resolved) -> str:
    """Of the trainer's unrounded weights. A LoRA adapter is merged in float32."""
    return "float32" if resolved.sections.lora.enabled else resolved.get("training.dtype")


def exported_dtype(resolved: Resolved) -> str:
    """Of the final and the best model."""
    return configured_dtype(resolved) or trained_dtype(resolved)


def configured_dtype(resolved: Resolved) -> str | None:
    """`checkpoint.export_dtype` if the user set it."""
    key = "checkpoint.export_dtype"
    return resolved.get(key) if resolved.is_set(key) else None
