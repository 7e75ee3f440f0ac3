"""`[lora]`: train a low-rank adapter instead of the model's own weights."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from torchtitan_rl_ft.config.markers import (
    NODE_FOLDER,
    SELECTS_MODEL,
    SHAPES_LEARNING,
    Condition,
    Tunes,
    every_key,
)
from torchtitan_rl_ft.config.ranges import POSITIVE_OR_NONE, NonNegativeInt

_OFF = Condition("lora.rank", "LoRA off", lambda job: not job.sections.lora.enabled)


@every_key(SHAPES_LEARNING, SELECTS_MODEL)
@dataclass(kw_only=True, slots=True)
class LoraSection:
    rank: NonNegativeInt = 0
    """Rank of the adapter (docs/reference/lora.md). 0: train all weights, unless adapter_path is
    set."""

    alpha: Annotated[float | None, POSITIVE_OR_NONE, Tunes(_OFF)] = None
    """The adapter's output is scaled by alpha / rank. None: twice the rank."""

    targets: Annotated[list[str], Tunes(_OFF)] = field(default_factory=list)
    """Linear layers to adapt, by the ends of their Hugging Face names, such as "q_proj". Empty: all
    those in the decoder layers, except experts and their routers."""

    adapter_path: Annotated[str, NODE_FOLDER] = ""
    """Folder of a PEFT adapter to start from. It supplies rank, alpha and targets, and a KL
    penalty refers to it."""

    @property
    def enabled(self) -> bool:
        return self.rank > 0 or bool(self.adapter_path)
