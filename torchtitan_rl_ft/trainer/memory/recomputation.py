"""Full activation checkpointing of only some layers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import override

from torch import nn

from torchtitan_rl_ft.trainer.titan import FullAC


class PartialAC(FullAC):
    """The last layers keep their activations. The backward pass frees those first, which makes
    room to recompute the others."""

    @dataclass(kw_only=True, slots=True)
    class Config(FullAC.Config):
        skip_layers: int

    config: Config

    @override
    def apply(self, model: nn.Module) -> None:
        layers = list(model.get_submodule("layers").children())
        self._skipped = layers[max(0, len(layers) - self.config.skip_layers) :]
        super().apply(model)

    @override
    def _wrap_block(self, module: nn.Module, *, base_fqn: str | None = None) -> nn.Module:
        return module if module in self._skipped else super()._wrap_block(module, base_fqn=base_fqn)
