"""The dtype in which a job's versions are published."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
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


@dataclass(frozen=True)
class Precision:
    """Exports are copied from published versions, so those versions must not be rounded."""

    trained: str
    exported: str
    last_step: int | None = None
    """The step of `export.final`, and the last candidate for `export.best`."""

    interval: int = 0
    """Every multiple of this is a candidate for `export.best`."""

    from_adapter: bool = False
    """With LoRA, an export is merged again if its version is rounded."""

    @classmethod
    def of(cls, resolved: Resolved) -> Precision:
        export, rl = resolved.sections.export, resolved.sections.rl
        trained, best = trained_dtype(resolved), export.best and rl.eval_prompts > 0
        return cls(
            trained,
            configured_dtype(resolved) or trained,
            resolved.get("training.steps") if export.final or best else None,
            rl.eval_interval if best else 0,
            resolved.sections.lora.enabled,
        )

    def loses(self, published: str) -> bool:
        """Whether a version in this dtype gives another export than the trainer's weights would."""
        return not self.from_adapter and published not in (self.trained, self.exported)

    def may_export(self, step: int) -> bool:
        return step == self.last_step or (self.interval > 0 and step % self.interval == 0)


def configured_dtype(resolved: Resolved) -> str | None:
    """`checkpoint.export_dtype` if the user set it."""
    key = "checkpoint.export_dtype"
    return resolved.get(key) if resolved.is_set(key) else None
