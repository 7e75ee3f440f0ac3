"""A group's own work in a window, and the base that it started from.

Between attempts the model and its optimizer hold the base and the stash holds the work, so healing,
checkpoints and publishing need not know about windows. During an attempt the two are swapped.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
import torch

from torchtitan_rl_ft.trainer.losses.policy_loss import Stat
from torchtitan_rl_ft.trainer.replica.shards import local_shard


@dataclass
class Totals:
    """Sums over the group's inner steps in this window."""

    done: np.ndarray  # bool [N]: samples of the group
    logprobs: np.ndarray | None  # [T] of this rank's samples, when they are recorded
    loss: float = 0.0  # this rank's share, in the batch's weights
    stats: torch.Tensor = field(default_factory=lambda: torch.zeros(len(Stat), dtype=torch.float64))
    inner_steps: int = 0


class WindowWork:
    def __init__(
        self,
        parameters: list[torch.nn.Parameter],
        optimizer_tensors: Callable[[], list[torch.Tensor]],
    ) -> None:
        self._parameters = [local_shard(p.detach()) for p in parameters]
        self._optimizer_tensors = optimizer_tensors
        self._stash: list[torch.Tensor] = []
        self._key: object = None
        self._open = False
        self.totals = Totals(np.zeros(0, dtype=bool), None)

    def open(self, key: object, n_samples: int, n_logprobs: int) -> None:
        """Resume the stashed work of window `key`, or start a new window from the model."""
        if key == self._key:
            self._swap()
        else:
            self._key = key
            self._store()
            self._start(n_samples, n_logprobs)
        self._open = True

    def discard(self) -> None:
        """During an attempt, drop the work and return to the base."""
        self._copy(self._stash, self._live())
        recorded = self.totals.logprobs
        self._start(len(self.totals.done), 0 if recorded is None else len(recorded))

    def stash(self) -> None:
        """After a refused attempt, put the base back into the model and keep the work."""
        self._swap()
        self._open = False

    def close(self) -> None:
        """After a commit, put the base back into the parameters for the outer step. The inner
        optimizer keeps its state."""
        self._copy(self.base(), self._parameters)
        self.forget()

    def forget(self) -> None:
        """Forget the work, because the model holds a new base."""
        self._key, self._open = None, False

    def base(self) -> list[torch.Tensor]:
        """This rank's shards of the base's parameters."""
        return self._stash[: len(self._parameters)] if self._open else self._parameters

    def stashed(self) -> list[torch.Tensor]:
        return self._stash

    def write_pseudo_gradients(self, gradients: list[torch.Tensor], share: float) -> None:
        """`share` x (base - local) of each parameter, this rank's shards, into `gradients`."""
        for g, base, local in zip(gradients, self.base(), self._parameters, strict=True):
            torch.sub(base, local, out=g).mul_(share)

    def _start(self, n_samples: int, n_logprobs: int) -> None:
        logprobs = np.zeros(n_logprobs) if n_logprobs else None
        self.totals = Totals(np.zeros(n_samples, dtype=bool), logprobs)

    def _live(self) -> list[torch.Tensor]:
        return [*self._parameters, *self._optimizer_tensors()]

    def _store(self) -> None:
        if not self._stash:
            self._stash = [torch.empty_like(t) for t in self._live()]
        self._copy(self._live(), self._stash)

    def _swap(self) -> None:
        with torch.no_grad():
            for live, stashed in zip(self._live(), self._stash, strict=True):
                kept = live.clone()
                live.copy_(stashed)
                stashed.copy_(kept)

    @staticmethod
    def _copy(source: list[torch.Tensor], target: list[torch.Tensor]) -> None:
        with torch.no_grad():
            for there, here in zip(source, target, strict=True):
                here.copy_(there)
