"""The shape of a LoRA adapter: a weight W acts as W + alpha / rank * B @ A.

The trainer stacks the factors of all layers into two matrices per kind of projection. Heals,
checkpoints and optimizers have a cost per tensor, which would otherwise exceed that of the bytes.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from torchtitan_rl_ft.models.hf_config import ModelConfigError

Shapes = Mapping[str, Sequence[int]]
Modules = dict[str, tuple[int, int]]
"""The Hugging Face name of a linear layer -> its numbers of outputs and inputs."""

_LAYER = re.compile(r".*\blayers\.\d+\.")
_TOWER = re.compile(r"vision|visual|merger|connector|modal|(\bqkv|\bproj|fc[12])$")
_EXPERT_OR_ROUTER = re.compile(r"\.experts\.|\.mlp\.gate\.|\.router\.")


@dataclass(frozen=True)
class Lora:
    rank: int
    alpha: float
    modules: Modules

    @property
    def scale(self) -> float:
        return self.alpha / self.rank

    @property
    def parameters(self) -> int:
        return self.rank * sum(map(sum, self.modules.values()))

    def factor_shapes(self) -> dict[str, tuple[int, int]]:
        """By `MODULE.lora_A` and `MODULE.lora_B`."""
        shapes = {}
        for module, (outputs, inputs) in self.modules.items():
            shapes[f"{module}.lora_A"] = self.rank, inputs
            shapes[f"{module}.lora_B"] = outputs, self.rank
        return shapes

    def stacks(self) -> dict[str, list[str]]:
        """The name of a trained parameter -> the factors whose rows it holds. Checkpoints depend
        on these names and on this order."""
        kinds: dict[str, dict[int, list[str]]] = {}
        for factor, (_, columns) in sorted(self.factor_shapes().items()):
            by_width = kinds.setdefault(_LAYER.sub("", factor).replace(".", "_"), {})
            by_width.setdefault(columns, []).append(factor)
        return {
            # Gemma 4's layers have two head sizes, so one kind of projection needs two stacks.
            kind if len(by_width) == 1 else f"width_{columns}_{kind}": factors
            for kind, by_width in kinds.items()
            for columns, factors in by_width.items()
        }

    def stack_shapes(self) -> dict[str, tuple[int, int]]:
        shapes = self.factor_shapes()
        return {
            name: (sum(shapes[factor][0] for factor in factors), shapes[factors[0]][1])
            for name, factors in self.stacks().items()
        }


def select_modules(shapes: Shapes, targets: Sequence[str] = ()) -> Modules:
    """The layers that `targets` name, as in PEFT; by default all that can be adapted. `shapes` are
    those of the model's tensors. Raises ModelConfigError."""
    linears = {
        name.removesuffix(".weight"): (shape[0], shape[1])
        for name, shape in shapes.items()
        if len(shape) == 2 and _LAYER.match(name) and not _EXPERT_OR_ROUTER.search(name)
    }
    if not targets or list(targets) == ["all-linear"]:
        return linears
    selected: Modules = {}
    for target in targets:
        found = {n: s for n, s in linears.items() if f".{n}".endswith(f".{target}")}
        if not found:
            why = " (a vision tower is never trained)" if _TOWER.search(target) else ""
            raise ModelConfigError(
                f"{target!r} names no layer that can be adapted{why}: choose from "
                f"{', '.join(short_names(linears))}"
            )
        selected |= found
    return selected


def short_names(modules: Modules) -> list[str]:
    return sorted({name.rpartition(".")[2] for name in modules})
