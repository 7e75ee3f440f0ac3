"""The TorchTitan loss around the per-token objectives of objectives.py."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

import torch

from torchtitan_rl_ft.plugins.algorithm import TokenInputs
from torchtitan_rl_ft.trainer.losses.entropy import logprobs_and_entropy
from torchtitan_rl_ft.trainer.losses.objectives import OBJECTIVES
from torchtitan_rl_ft.trainer.losses.own_loss import load_loss
from torchtitan_rl_ft.trainer.losses.recorder import Recorder, RecordingLoss, tempered
from torchtitan_rl_ft.trainer.losses.rows import (
    ADVANTAGE,
    BEHAVIOUR_LOGPROB,
    OLD_LOGPROB,
    REFERENCE_LOGPROB,
    SAMPLE_LOG_RATIO,
    TARGET,
    WEIGHT,
)
from torchtitan_rl_ft.trainer.titan import BaseLoss, CompileConfig, compute_logprobs

MAX_LOG_RATIO = 20.0  # exp(20) is far outside every clip range and far inside float32

MAX_KL_RATIO = 10.0
"""The KL term is left as it is while ref / pi is at most this. verl limits k3 to the same value."""

ROUNDING = 1e-3
"""An upper bound on how much float32 log-probs of the same weights differ between two batches."""


class Stat(IntEnum):
    """Indices of the sums over trained tokens that `take_stats` returns."""

    TOKENS = 0
    ABS_LOGPROB_DIFF = 1
    RATIO = 2
    CLIPPED = 3
    KL = 4
    ENTROPY = 5
    MASKED = 6


class PolicyLoss(RecordingLoss):
    """`sum_t w_t (l_t + kl_coef k_t - entropy_coef H_t)` over the tokens of a micro-batch.

    l is the objective and H the entropy. k is the k3 estimate of the KL divergence, exp(d) - d - 1
    with d = log ref - log pi (arXiv 2402.03300, eq. 4). The weights w are normalized over the
    global batch when it is sealed, so the loss does not depend on the number of replica groups.

    With a teacher, the reference channel holds its log-probs, and they change the advantages.

    A sequence-level objective reads the channel SAMPLE_LOG_RATIO, which `packed_loss` fills.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(BaseLoss.Config):
        kind: str = "grpo"
        """The name of an objective in objectives.py."""

        function: str = ""
        """A user's function that replaces the objective's."""

        clip_ratio_low: float = 0.2
        """The ratio is kept above 1 - clip_ratio_low."""

        clip_ratio_high: float = 0.2
        """The ratio is kept below 1 + clip_ratio_high."""

        ratio_cap: float = 2.0
        """Truncation of the importance ratio."""

        trust_region: float = 0.0
        """A token has no objective once its probability is this far from the engine's, in the
        direction of its advantage (arXiv 2602.04879). 0: no limit."""

        kl_coef: float = 0.0
        """Weight of the KL term to the reference policy."""

        teacher_coef: float = 0.0
        """Weight of the reverse KL divergence to a teacher. It excludes `kl_coef`."""

        teacher_only: bool = False
        """Ignore the advantages of the rewards."""

        entropy_coef: float = 0.0
        """Weight of the entropy bonus."""

        decoupled: bool = False
        """The ratio is to the trainer's own old log-probs, and the objective is weighted by their
        truncated ratio to the engine's (arXiv 2110.00641)."""

        temperature: float = 1.0
        """Logits are divided by it, as they were for the engine's log-probs."""

        on_policy: bool = False
        """The weights in training have sampled the batch. A log-ratio to the engine below ROUNDING
        then counts as 0, so that the gradient does not depend on how it batched its requests."""

        record: bool = False
        """Keep the policy's log-probs of each call, for `take_logprobs`."""

    def __init__(self, config: Config, *, compile_config: CompileConfig | None = None) -> None:
        if config.kind not in OBJECTIVES:
            raise ValueError(f"loss {config.kind!r} is not one of {', '.join(OBJECTIVES)}")
        self.config = config
        self.objective = OBJECTIVES[config.kind]
        if config.function:
            self.objective = self.objective._replace(token_loss=load_loss(config.function))
        self.fn = self._token_losses  # type: ignore[assignment]  # typed for one loss tensor
        self._maybe_compile(compile_config)
        self.recorder = Recorder(config.temperature, compile_config)
        self._stats: torch.Tensor | None = None
        self._logprobs: list[torch.Tensor] = []
        self._watched: list[torch.Tensor] | None = None

    def compute(self, pred: torch.Tensor, labels: torch.Tensor) -> tuple[torch.Tensor, ...]:
        # A chunk has the strides of its whole row, for which a compiled loss would recompile.
        labels = labels.clone(memory_format=torch.contiguous_format)
        loss, stats, logprobs = self.fn(pred, labels)
        return loss, stats, logprobs

    def keep(self, stats: torch.Tensor, logprobs: torch.Tensor) -> None:
        if self.config.record:
            self._logprobs.append(logprobs)
        if self._watched is not None:
            self._watched.append(logprobs)
        self.add_stats(stats)

    @contextlib.contextmanager
    def watching(self) -> Generator[list[torch.Tensor]]:
        """Yield a list that receives the log-probs of each call."""
        self._watched = []
        try:
            yield self._watched
        finally:
            self._watched = None

    def add_stats(self, stats: torch.Tensor) -> None:
        self._stats = stats if self._stats is None else self._stats + stats

    def take_stats(self) -> torch.Tensor | None:
        """Return and reset the accumulated sums, float64 [len(Stat)]."""
        stats, self._stats = self._stats, None
        return stats

    def take_logprobs(self) -> torch.Tensor:
        """Return and reset the recorded log-probs of the targets, [B, S]; 0 where untrained."""
        taken, self._logprobs = self._logprobs, []
        return torch.cat(taken)

    def reset(self) -> None:
        """Drop the accumulated sums and the recorded log-probs."""
        self._stats = None
        self._logprobs = []

    def old_logprobs(self, trainer_logprobs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        """The log-probs in the ratio's denominator, given the present ones."""
        channel = OLD_LOGPROB if self.config.decoupled else BEHAVIOUR_LOGPROB
        stored = labels[..., channel]
        is_known = (labels[..., WEIGHT] > 0) & ~stored.isnan()
        return torch.where(is_known, stored, trainer_logprobs.detach())

    def _without_rounding(self, log_ratio: torch.Tensor) -> torch.Tensor:
        if not self.config.on_policy:
            return log_ratio
        rounding_error = torch.where(log_ratio.abs() < ROUNDING, log_ratio.detach(), 0.0)
        return log_ratio - rounding_error

    def _log_ratio_to_teacher(
        self, logits_BAV: torch.Tensor, trainer_logprobs: torch.Tensor, labels_BAC: torch.Tensor
    ) -> torch.Tensor:
        """log pi - log teacher at temperature 1, without a gradient; 0 where untrained.

        As a negative advantage, it gives the gradient of KL(pi || teacher) at each position. k3
        would give that of the forward KL, with weights that grow exponentially with the gap.

        Engines score an input only at temperature 1. Divided by another temperature, this differs
        from the log-ratio of the two tempered distributions by a constant for each position, which
        adds nothing to the expected gradient.
        """
        untempered_logprobs: Any = trainer_logprobs.detach()
        if self.config.temperature != 1.0:
            untempered_logprobs = compute_logprobs(
                logits_BAV.detach(), labels_BAC[..., TARGET].long()
            )
        trained = labels_BAC[..., WEIGHT] > 0
        teacher_logprobs = labels_BAC[..., REFERENCE_LOGPROB]
        return torch.where(trained, untempered_logprobs - teacher_logprobs, 0.0)

    def _kl_to_reference(
        self, reference_log_ratio: torch.Tensor, drift_since_sampling: torch.Tensor
    ) -> torch.Tensor:
        """k3, given log ref - log pi and log pi - log engine.

        Its gradient grows with ref / pi. In a fresh sample, a token with a large ratio is
        correspondingly rare, but not one whose probability has fallen since. The scale limits the
        ratio to what it was at sampling, or to MAX_KL_RATIO if that is more.
        """
        log_ratio = reference_log_ratio.clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO)
        scale_to_sampling = self._without_rounding(drift_since_sampling).exp()
        scale_to_limit = MAX_KL_RATIO / log_ratio.exp()
        scale = torch.maximum(scale_to_sampling, scale_to_limit).detach().clamp(max=1.0)
        k3 = log_ratio.exp() - log_ratio - 1
        return scale * k3

    def _token_losses(
        self, logits_BAV: torch.Tensor, labels_BAC: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        config = self.config
        tempered_BAV = tempered(logits_BAV, config.temperature)
        target_ids = labels_BAC[..., TARGET].long()
        loss_weights = labels_BAC[..., WEIGHT]
        advantages = labels_BAC[..., ADVANTAGE]

        if config.entropy_coef > 0:
            trainer_logprobs, entropy = logprobs_and_entropy(tempered_BAV, target_ids)
        else:
            trainer_logprobs, entropy = compute_logprobs(
                tempered_BAV, target_ids, return_entropy=True
            )
        trained = loss_weights > 0
        kl = torch.zeros_like(trainer_logprobs)

        if config.teacher_coef > 0:
            kl = self._log_ratio_to_teacher(logits_BAV, trainer_logprobs, labels_BAC)
            teacher_advantages = -config.teacher_coef / config.temperature * kl
            if config.teacher_only:
                advantages = teacher_advantages
            else:
                advantages = advantages + teacher_advantages

        # Tokens without weight keep a finite value, so that 0 * loss stays 0.
        inference_logprobs = torch.where(
            trained, labels_BAC[..., BEHAVIOUR_LOGPROB], trainer_logprobs.detach()
        )
        old_logprobs = self.old_logprobs(trainer_logprobs, labels_BAC)
        if self.objective.sequence_level:
            # The sample's value with the token's gradient (arXiv 2507.18071, eq. 14). The trained
            # tokens of a sample have equal weights, so their sum has the gradient of the mean.
            sample_log_ratio = labels_BAC[..., SAMPLE_LOG_RATIO]
            log_ratio = sample_log_ratio + (trainer_logprobs - trainer_logprobs.detach())
        else:
            log_ratio = trainer_logprobs - old_logprobs
        if config.decoupled:
            inference_log_ratio = old_logprobs - inference_logprobs
        else:
            inference_log_ratio = trainer_logprobs - inference_logprobs
            log_ratio = self._without_rounding(log_ratio)
        ratio = log_ratio.clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO).exp()
        capped_ratio = ratio.clamp(max=config.ratio_cap)
        clipped_ratio = ratio.clamp(1 - config.clip_ratio_low, 1 + config.clip_ratio_high)

        token_losses = self.objective.token_loss(
            TokenInputs(
                logprob=trainer_logprobs,
                advantage=advantages,
                ratio=capped_ratio,
                clipped_ratio=clipped_ratio,
                engine_logprob=inference_logprobs,
            )
        )
        outside_trust_region = torch.zeros_like(trained)
        if config.trust_region > 0:
            direction = advantages.sign()
            probability_change = trainer_logprobs.exp() - inference_logprobs.exp()
            outside_trust_region = direction * probability_change > config.trust_region
            token_losses = token_losses * ~outside_trust_region
        if config.decoupled:
            importance_weights = self._without_rounding(inference_log_ratio).exp()
            token_losses = token_losses * importance_weights.clamp(max=config.ratio_cap)

        if config.entropy_coef > 0:
            token_losses = token_losses - config.entropy_coef * entropy
        if config.kl_coef > 0:
            reference_logprobs = labels_BAC[..., REFERENCE_LOGPROB]
            reference_log_ratio = torch.where(trained, reference_logprobs - trainer_logprobs, 0.0)
            kl = self._kl_to_reference(reference_log_ratio, trainer_logprobs - inference_logprobs)
            token_losses = token_losses + config.kl_coef * kl
        loss = (token_losses * loss_weights).sum()

        with torch.no_grad():
            token_stats = torch.stack(
                [
                    torch.ones_like(capped_ratio),
                    inference_log_ratio.abs(),
                    capped_ratio,
                    (ratio != clipped_ratio).to(capped_ratio.dtype),
                    kl,
                    entropy,
                    outside_trust_region.to(capped_ratio.dtype),
                ]
            )
            stats = torch.where(trained, token_stats, 0.0).double().sum(dim=(1, 2))
            trained_logprobs = torch.where(trained, trainer_logprobs, 0.0)
        return loss, stats, trained_logprobs
