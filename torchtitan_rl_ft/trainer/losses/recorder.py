"""The log-probs of the targets alone, for passes without gradients."""

from __future__ import annotations

import contextlib
from abc import abstractmethod
from collections.abc import Generator
from typing import Any, override

import torch

from torchtitan_rl_ft.trainer.losses.choices import Choices
from torchtitan_rl_ft.trainer.losses.entropy import every_logprob, target_logprobs
from torchtitan_rl_ft.trainer.losses.micro_batch import TARGET, WEIGHT
from torchtitan_rl_ft.trainer.titan import BaseLoss, CompileConfig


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
    """A loss of 0 that keeps two numbers for each token of each chunk, [A, 2].

    They are the token's log-prob and, if sampling is `truncated`, the log of the probability of its
    choices. Both are 0 for untrained tokens.
    """

    def __init__(
        self,
        temperature: float = 1.0,
        compile_config: CompileConfig | None = None,
        *,
        truncated: bool = False,
    ) -> None:
        self._temperature, self._truncated = temperature, truncated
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
        every = every_logprob(tempered(pred, self._temperature))
        logprobs = target_logprobs(every, labels[..., TARGET].long())
        log_mass = torch.zeros_like(logprobs)
        choices = Choices.of(labels) if self._truncated else None
        if choices is not None:
            log_mass = choices.log_mass(every.gather(-1, choices.ids), logprobs)
        trained = labels[..., WEIGHT, None] > 0
        return torch.where(trained, torch.stack([logprobs, log_mass], -1), 0.0)
