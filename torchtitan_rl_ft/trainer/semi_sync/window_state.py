"""What semi-synchronous training adds to a rank's training state."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

import torch

from torchtitan_rl_ft.trainer.semi_sync.fragment_stream import FragmentStream
from torchtitan_rl_ft.trainer.semi_sync.outer_optimizer import OuterOptimizer
from torchtitan_rl_ft.trainer.semi_sync.window_work import WindowWork


@dataclass
class WindowState:
    parameters: list[torch.nn.Parameter]
    outer: OuterOptimizer
    work: WindowWork
    stream: FragmentStream | None

    def outer_step(self) -> None:
        """Move the base by the groups' mean pseudo-gradient, which the gradients hold."""
        with self.stream.carry_over() if self.stream else contextlib.nullcontext():
            self.work.close()
            self.outer.step()

    def base(self) -> dict[str, torch.Tensor]:
        """The weights at the start of the window, which are equal in all groups."""
        bases = dict(zip(map(id, self.parameters), self.work.base(), strict=True))
        return {name: bases[key] for key, name in self.outer.names().items()}

    def tensors(self) -> list[torch.Tensor]:
        """What is on the device besides the model and its optimizer."""
        offsets = self.stream.offsets() if self.stream is not None else []
        return [*self.outer.tensors().values(), *self.work.stashed(), *offsets]

    def reset(self) -> None:
        """Forget the current window, because the model was healed or restored."""
        self.work.forget()
        if self.stream is not None:
            self.stream.reset()
