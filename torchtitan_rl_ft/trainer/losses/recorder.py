"""The log-probs of the targets alone, for passes without gradients."""

from __future__ import annotations

import contextlib
from abc import abstractmethod
from collections.abc import Generator
from typing import Any, override

import torch

from torchtitan_rl_ft.trainer.losses.micro_batch import TARGET, WEIGHT
from torchtitan_rl_ft.trainer.titan import BaseLoss, CompileConfig, compute_logprobs


def tempered(pred: torch.Tensor, temperature: float) -> torch.Tensor:
    """The logits of the distribution that the engine sampled from."""
    return pred if temperature == 1.0 else pred.float() / temperature


class RecordingLoss(BaseLoss):
    """Computes and records in two steps, so that context-parallel ranks can sum in between."""

    @override
    def __call__(
        self,
        pred: torch.Tensor,
        labels: torch.Tensor,
        global_valid_tokens: torch.Tensor | None = None,
        **kwargs: Any,
    ) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """`pred` logits [B, S, V], `labels` [B, S, C]; returns the scalar weighted sum."""
        loss, stats, logprobs = self.compute(pred, labels)
        self.keep(stats, logprobs)
        return loss, {}

    @abstractmethod
    def compute(self, pred: torch.Tensor, labels: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """The loss, and the arguments of `keep`."""

    @abstractmethod
    def keep(self, stats: torch.Tensor, logprobs: torch.Tensor) -> None: ...


class Recorder(RecordingLoss):
    """A loss of 0 that keeps the log-probs of each chunk. Those of untrained tokens are 0."""

    def __init__(
        self, temperature: float = 1.0, compile_config: CompileConfig | None = None
    ) -> None:
        self._temperature = temperature
        self._chunks: list[torch.Tensor] = []
        self.fn = self._logprobs
        self._maybe_compile(compile_config)

    @contextlib.contextmanager
    def recording(self) -> Generator[list[torch.Tensor]]:
        """Turn gradients off, and yield the list that receives the chunks."""
        self._chunks = []
        with torch.no_grad():
            yield self._chunks

    def compute(self, pred: torch.Tensor, labels: torch.Tensor) -> tuple[torch.Tensor, ...]:
        logprobs = self.fn(pred, labels.clone(memory_format=torch.contiguous_format))
        return labels.new_zeros(()), labels.new_zeros(0), logprobs

    def keep(self, stats: torch.Tensor, logprobs: torch.Tensor) -> None:
        self._chunks.append(logprobs[0])

    def _logprobs(self, pred: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        logits = tempered(pred, self._temperature)
        logprobs: Any = compute_logprobs(logits, labels[..., TARGET].long())
        return torch.where(labels[..., WEIGHT] > 0, logprobs, 0.0)
