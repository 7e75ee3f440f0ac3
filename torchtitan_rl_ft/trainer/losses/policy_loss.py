"""The policy loss that TorchTitan calls on the logits of each micro-batch.

`PolicyLoss._token_losses` holds the whole computation, from logits to the weighted sum. The
per-token objectives, such as GRPO's, are in `objectives.py`.

Each token has up to four log-probs:

* The *trainer* log-prob comes from the weights in training, and is the only one with a gradient.
* The *inference* log-prob comes from the engine that sampled the token.
* The *old* log-prob is the denominator of the importance ratio. It is the inference log-prob, or,
  with `decoupled`, the trainer's own before the batch's first update.
* The *reference* log-prob comes from the frozen reference policy, or from the teacher.

All four are normalized over the whole vocabulary, which is how the KL terms and the checks of the
engines use them. If sampling is truncated, the objective and its ratios use the first three
normalized over the tokens that the engine could choose from (`choices.py`).

Dimension key: B = 1 micro-batch, A answer tokens, V vocabulary, W choices, C label channels
(`micro_batch.py`). A per-token tensor without a suffix has the shape [B, A].

A job uses `decoupled` by default, and so clips against the trainer's own log-probs. Against a
bfloat16 engine's log-probs, rounding alone clipped 77 % of the tokens of a GSPO job. The trust
region is off by default, because the tiny model gained 11 % less reward with it in short async runs
(`python -m benchmarks.trust_region`).
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Generator
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

import torch

from torchtitan_rl_ft.task.plugins.algorithm import TokenInputs
from torchtitan_rl_ft.trainer.losses.choices import Choices
from torchtitan_rl_ft.trainer.losses.entropy import entropies, every_logprob, target_logprobs
from torchtitan_rl_ft.trainer.losses.micro_batch import (
    ADVANTAGE,
    INFERENCE_LOG_MASS,
    INFERENCE_LOGPROB,
    OLD_LOG_MASS,
    OLD_LOGPROB,
    REFERENCE_LOGPROB,
    SAMPLE_ENGINE_LOG_RATIO,
    SAMPLE_LOG_RATIO,
    TARGET,
    WEIGHT,
)
from torchtitan_rl_ft.trainer.losses.objectives import OBJECTIVES
from torchtitan_rl_ft.trainer.losses.own_loss import load_loss
from torchtitan_rl_ft.trainer.losses.recorder import Recorder, RecordingLoss, tempered
from torchtitan_rl_ft.trainer.titan import BaseLoss, CompileConfig

# Log-ratios are clamped to this before `exp`. exp(20) is far outside every clip range, so the clamp
# changes no clipped ratio, and far from overflowing float32.
MAX_LOG_RATIO = 20.0

MAX_KL_RATIO = 10.0
"""A token's KL term is scaled down only if its reference probability is more than this many times
its probability under the policy. verl limits the k3 estimate to the same value."""

ROUNDING = 1e-3
"""An upper bound on the rounding error of a float32 log-prob: the same weights give log-probs that
differ by less than this, however the tokens are batched."""


class Stat(IntEnum):
    """The indices of the statistics that `PolicyLoss.take_stats` returns. Each is a sum over the
    trained tokens.

    Attributes:
        TOKENS: The number of trained tokens.
        ABS_LOGPROB_DIFF: The absolute difference between the trainer's log-prob (with `decoupled`,
            the old one) and the inference log-prob.
        RATIO: The importance ratio, after the cap.
        CLIPPED: The number of tokens whose ratio is outside the clip range.
        KL: The estimate of the KL divergence to the reference policy or the teacher.
        ENTROPY: The entropy of the policy.
        MASKED: The number of tokens outside the trust region.
        SAMPLE_MASKED: The number of tokens whose sample is too far from the engine's policy.
    """

    TOKENS = 0
    ABS_LOGPROB_DIFF = 1
    RATIO = 2
    CLIPPED = 3
    KL = 4
    ENTROPY = 5
    MASKED = 6
    SAMPLE_MASKED = 7


class Policies(NamedTuple):
    """The log-probs of the same tokens under three policies. Only the first has a gradient."""

    trainer: torch.Tensor
    old: torch.Tensor
    inference: torch.Tensor


class PolicyLoss(RecordingLoss):
    """Computes the RL loss of a micro-batch, and accumulates statistics about it.

    The loss is `sum_t w_t (l_t + kl_coef k_t - entropy_coef H_t)` over the tokens t. Here l is the
    objective, and H is the entropy. k is the k3 estimate of the KL divergence to the reference
    policy: exp(d) - d - 1, with d = log ref - log pi (arXiv 2402.03300, eq. 4). The weights w are
    normalized over the global batch when it is sealed, so the loss does not depend on the number of
    replica groups.

    With a teacher, the labels' reference channel holds the teacher's log-probs, which change the
    advantages. A sequence-level objective reads each sample's mean log-ratio from the channel
    SAMPLE_LOG_RATIO, and the sample mask from SAMPLE_ENGINE_LOG_RATIO. `packed_loss` fills both.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(BaseLoss.Config):
        kind: str = "grpo"
        """The name of an objective in objectives.py."""

        function: str = ""
        """Names a user's per-token loss function, which replaces the function of the objective
        `kind`."""

        clip_ratio_low: float = 0.2
        """The importance ratio is clipped from below at 1 - clip_ratio_low."""

        clip_ratio_high: float = 0.2
        """The importance ratio is clipped from above at 1 + clip_ratio_high."""

        ratio_cap: float = 2.0
        """The upper limit of the unclipped importance ratio, and of the importance weight of
        `decoupled`."""

        trust_region: float = 0.0
        """A token's objective is masked out once its probability has moved this far from the
        engine's, in the direction of its advantage (arXiv 2602.04879). 0 turns the mask off."""

        max_sample_ratio: float = 0.0
        """A sample's objective is masked out if the geometric mean of its tokens' ratios to the
        engine is above this, or below its inverse. 0 turns the mask off."""

        score_centering: bool = False
        """Subtract from each token's gradient its mean over the tokens that the engine could have
        sampled instead (arXiv 2609.20807). It needs one update per batch, and an objective that
        is linear in the advantage."""

        kl_coef: float = 0.0
        """Weight of the KL term to the reference policy."""

        teacher_coef: float = 0.0
        """Weight of the reverse KL divergence to a teacher. It cannot be combined with
        `kl_coef`."""

        teacher_only: bool = False
        """Learn only from the teacher, and ignore the advantages that come from rewards."""

        entropy_coef: float = 0.0
        """Weight of the entropy bonus."""

        decoupled: bool = False
        """Use decoupled PPO (arXiv 2110.00641). The importance ratio is then taken against the
        trainer's own log-probs before the batch's first update. The objective is weighted by the
        truncated ratio of those old probabilities to the engine's."""

        temperature: float = 1.0
        """The sampling temperature. The logits are divided by it, as they were for the engine's
        log-probs."""

        truncated: bool = False
        """Whether a token's choices are the only tokens that the engine could have sampled."""

        on_policy: bool = False
        """Whether the batch was sampled from the weights that are being trained. A log-ratio to the
        engine below ROUNDING then counts as 0, so that the gradient does not depend on how the
        engine batched its requests."""

        record: bool = False
        """Keep the trainer's log-probs of each call, until `take_logprobs` returns them."""

    def __init__(self, config: Config, *, compile_config: CompileConfig | None = None) -> None:
        if config.kind not in OBJECTIVES:
            raise ValueError(f"loss {config.kind!r} is not one of {', '.join(OBJECTIVES)}")
        self.config = config
        self.objective = OBJECTIVES[config.kind]
        if config.function:
            self.objective = self.objective._replace(token_loss=load_loss(config.function))
        # TorchTitan compiles `fn`. Its type expects one loss tensor, whereas ours returns three.
        self.fn = self._token_losses  # type: ignore[assignment]
        self._maybe_compile(compile_config)
        self.recorder = Recorder(config.temperature, compile_config, truncated=config.truncated)
        self._stats: torch.Tensor | None = None
        self._logprobs: list[torch.Tensor] = []
        self._watched: list[torch.Tensor] | None = None

    @property
    def needs_sample_ratios(self) -> bool:
        """Whether the labels must hold mean log-ratios over whole samples."""
        return self.objective.sequence_level or self.config.max_sample_ratio > 0

    def compute(self, pred: torch.Tensor, labels: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Return the loss, the statistics and the trainer's log-probs for one chunk of logits,
        without recording them."""
        # A chunk of labels keeps the strides of its whole micro-batch, so a compiled loss would be
        # compiled again for each micro-batch length. The copy has regular strides.
        labels = labels.clone(memory_format=torch.contiguous_format)
        loss, stats, logprobs = self.fn(pred, labels)
        return loss, stats, logprobs

    def keep(self, stats: torch.Tensor, logprobs: torch.Tensor) -> None:
        """Record the statistics and the log-probs that `compute` has returned."""
        if self.config.record:
            self._logprobs.append(logprobs)
        if self._watched is not None:
            self._watched.append(logprobs)
        self.add_stats(stats)

    @contextlib.contextmanager
    def watching(self) -> Generator[list[torch.Tensor]]:
        """Yield a list that collects the trainer's log-probs from each call of the loss inside the
        block."""
        self._watched = []
        try:
            yield self._watched
        finally:
            self._watched = None

    def add_stats(self, stats: torch.Tensor) -> None:
        """Add `stats` to the statistics that `take_stats` will return."""
        self._stats = stats if self._stats is None else self._stats + stats

    def take_stats(self) -> torch.Tensor | None:
        """Return the statistics that have accumulated since the last call, and reset them.

        The result is a float64 vector that is indexed by `Stat`, or None if the loss has not run.
        """
        stats, self._stats = self._stats, None
        return stats

    def take_logprobs(self) -> torch.Tensor:
        """Return the log-probs that were recorded since the last call, and forget them.

        The resulting tensor has one row for each call of the loss, and is 0 for tokens that are not
        trained.
        """
        taken, self._logprobs = self._logprobs, []
        return torch.cat(taken)

    def reset(self) -> None:
        """Drop the accumulated statistics and the recorded log-probs."""
        self._stats = None
        self._logprobs = []

    def policies(
        self, logprobs: torch.Tensor, labels: torch.Tensor, log_mass: torch.Tensor | None = None
    ) -> Policies:
        """Return the trainer's `logprobs` with the old and the inference log-probs of the labels.

        Where the labels hold none, the trainer's stand in without a gradient, so the ratio is 1.
        That applies to untrained tokens, whose loss thus stays finite, and to the old log-probs of
        a batch's first update.

        With the trainer's `log_mass` of each token's choices, all three are normalized over those.
        """
        old, inference = labels[..., OLD_LOGPROB], labels[..., INFERENCE_LOGPROB]
        if log_mass is not None and self.config.truncated:
            logprobs = logprobs - log_mass
            old = old - labels[..., OLD_LOG_MASS]
            inference = inference - labels[..., INFERENCE_LOG_MASS]
        trained = labels[..., WEIGHT] > 0
        inference = torch.where(trained, inference, logprobs.detach())
        if not self.config.decoupled:
            return Policies(logprobs, inference, inference)
        old = torch.where(trained & ~old.isnan(), old, logprobs.detach())
        return Policies(logprobs, old, inference)

    def _without_rounding(self, log_ratio: torch.Tensor) -> torch.Tensor:
        """In on-policy training, set the log-ratios that rounding alone explains to exactly 0, but
        keep their gradients."""
        if not self.config.on_policy:
            return log_ratio
        rounding_error = torch.where(log_ratio.abs() < ROUNDING, log_ratio.detach(), 0.0)
        return log_ratio - rounding_error

    def _log_ratio_to_teacher(
        self, logits_BAV: torch.Tensor, trainer_logprobs: torch.Tensor, labels_BAC: torch.Tensor
    ) -> torch.Tensor:
        """Return log pi - log teacher for each token, at temperature 1 and without a gradient. It
        is 0 for untrained tokens.

        Used as a negative advantage, this log-ratio gives the gradient of KL(pi || teacher) at each
        position. The k3 estimate would give the gradient of the forward KL instead, with weights
        that grow exponentially with the log-ratio.

        The temperature is 1 because engines score an input only at that temperature. The caller
        divides the result by the sampling temperature. That quotient differs from the log-ratio of
        the two tempered distributions by a constant for each position, which adds nothing to the
        expected gradient.
        """
        untempered_logprobs = trainer_logprobs.detach()
        if self.config.temperature != 1.0:
            every_BAV = every_logprob(logits_BAV.detach())
            untempered_logprobs = target_logprobs(every_BAV, labels_BAC[..., TARGET].long())
        trained = labels_BAC[..., WEIGHT] > 0
        teacher_logprobs = labels_BAC[..., REFERENCE_LOGPROB]
        return torch.where(trained, untempered_logprobs - teacher_logprobs, 0.0)

    def _kl_to_reference(
        self, reference_log_ratio: torch.Tensor, drift_since_sampling: torch.Tensor
    ) -> torch.Tensor:
        """Return each token's k3 estimate of the KL divergence to the reference policy, scaled so
        that stale tokens cannot dominate the gradient.

        The gradient of k3 grows with the ratio ref / pi. In a fresh sample, a token with a large
        ratio is correspondingly rare. That does not hold for a token whose probability has fallen
        since it was sampled. The scale therefore limits the ratio to its value at sampling, or to
        MAX_KL_RATIO if that is larger.

        Args:
            reference_log_ratio: The reference log-probs minus the trainer's.
            drift_since_sampling: The trainer's log-probs minus the inference log-probs.
        """
        log_ratio = reference_log_ratio.clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO)
        scale_to_sampling = self._without_rounding(drift_since_sampling).exp()
        scale_to_limit = MAX_KL_RATIO / log_ratio.exp()
        scale = torch.maximum(scale_to_sampling, scale_to_limit).detach().clamp(max=1.0)
        k3 = log_ratio.exp() - log_ratio - 1
        return scale * k3

    def _objective(
        self, policies: Policies, advantages: torch.Tensor, sample_log_ratio: torch.Tensor
    ) -> tuple[torch.Tensor, TokenInputs, torch.Tensor]:
        """Apply the objective to each token, and correct it for the difference between the
        trainer's policy and the engine's.

        Returns:
            The losses, the objective's inputs, and the importance ratios before any limit.
        """
        config = self.config
        if self.objective.sequence_level:
            # Each token gets the value of its sample's mean log-ratio, but the gradient of its own
            # log-prob (arXiv 2507.18071, eq. 14). The trained tokens of a sample have equal
            # weights, so their sum has the gradient of that mean.
            log_ratio = sample_log_ratio + (policies.trainer - policies.trainer.detach())
        else:
            log_ratio = policies.trainer - policies.old
        if not config.decoupled:
            log_ratio = self._without_rounding(log_ratio)
        ratio = log_ratio.clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO).exp()
        inputs = TokenInputs(
            logprob=policies.trainer,
            advantage=advantages,
            ratio=ratio.clamp(max=config.ratio_cap),
            clipped_ratio=ratio.clamp(1 - config.clip_ratio_low, 1 + config.clip_ratio_high),
            engine_logprob=policies.inference,
        )
        losses = self.objective.token_loss(inputs)
        if config.decoupled:
            importance_weights = self._without_rounding(policies.old - policies.inference).exp()
            losses = losses * importance_weights.clamp(max=config.ratio_cap)
        return losses, inputs, ratio

    def _drift(
        self, choices: Choices, logprobs_BAW: torch.Tensor, advantages: torch.Tensor
    ) -> torch.Tensor:
        """Return zeros with the gradient that each token's objective would have on average, if the
        engine sampled the token again and its advantage stayed the same.

        That mean is 0 if the engine has the trainer's policy, or if no importance weight reaches a
        limit. Otherwise it moves the trainer toward the engine or away from it, whatever the token
        has to do with the reward. Score centering subtracts it.
        """
        if not self.config.truncated:
            choices, logprobs_BAW = choices.with_rest(logprobs_BAW)
        inference_BAW = choices.engine_logprobs
        old_BAW = logprobs_BAW.detach() if self.config.decoupled else inference_BAW
        policies = Policies(logprobs_BAW, old_BAW, inference_BAW)
        losses_BAW, _, _ = self._objective(policies, advantages[..., None], old_BAW.new_zeros(()))
        mean = (choices.shares * losses_BAW).sum(-1)
        return mean - mean.detach()

    def _token_losses(
        self, logits_BAV: torch.Tensor, labels_BAC: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Compute the loss of one chunk of answer tokens. This is the function that is compiled.

        Args:
            logits_BAV: The model's logits, before the temperature is applied.
            labels_BAC: Each token's target id, loss weight, advantage and stored log-probs.

        Returns:
            The weighted sum of the tokens' losses, the sums of the statistics in `Stat`, and the
            trainer's log-probs, which are 0 for untrained tokens.
        """
        config = self.config
        loss_weights = labels_BAC[..., WEIGHT]
        advantages = labels_BAC[..., ADVANTAGE]

        every_BAV = every_logprob(tempered(logits_BAV, config.temperature))
        trainer_logprobs = target_logprobs(every_BAV, labels_BAC[..., TARGET].long())
        entropy = entropies(every_BAV, gradient=config.entropy_coef > 0)
        trained = loss_weights > 0
        kl = torch.zeros_like(trainer_logprobs)

        # With a teacher, a token gains advantage where the teacher finds it more likely than the
        # policy does.
        if config.teacher_coef > 0:
            kl = self._log_ratio_to_teacher(logits_BAV, trainer_logprobs, labels_BAC)
            teacher_advantages = -config.teacher_coef / config.temperature * kl
            if config.teacher_only:
                advantages = teacher_advantages
            else:
                advantages = advantages + teacher_advantages

        whole = sampled = self.policies(trainer_logprobs, labels_BAC)
        drift = None
        choices = Choices.of(labels_BAC)
        if choices is not None:
            logprobs_BAW = every_BAV.gather(-1, choices.ids)
            if config.truncated:
                log_mass = choices.log_mass(logprobs_BAW, trainer_logprobs)
                sampled = self.policies(trainer_logprobs, labels_BAC, log_mass)
                logprobs_BAW = logprobs_BAW - log_mass[..., None]
            if config.score_centering:
                drift = self._drift(choices, logprobs_BAW, advantages)

        sample_log_ratio = labels_BAC[..., SAMPLE_LOG_RATIO]
        token_losses, inputs, ratio = self._objective(sampled, advantages, sample_log_ratio)
        if drift is not None:
            token_losses = token_losses - drift
        outside_trust_region = in_far_sample = torch.zeros_like(trained)
        if config.trust_region > 0:
            direction = advantages.sign()
            probability_change = sampled.trainer.exp() - sampled.inference.exp()
            outside_trust_region = direction * probability_change > config.trust_region
            token_losses = token_losses * ~outside_trust_region
        if config.max_sample_ratio > 0:
            distance = labels_BAC[..., SAMPLE_ENGINE_LOG_RATIO].abs()
            in_far_sample = distance > math.log(config.max_sample_ratio)
            token_losses = token_losses * ~in_far_sample

        if config.entropy_coef > 0:
            token_losses = token_losses - config.entropy_coef * entropy
        if config.kl_coef > 0:
            reference_logprobs = labels_BAC[..., REFERENCE_LOGPROB]
            reference_log_ratio = torch.where(trained, reference_logprobs - trainer_logprobs, 0.0)
            kl = self._kl_to_reference(reference_log_ratio, trainer_logprobs - whole.inference)
            token_losses = token_losses + config.kl_coef * kl
        loss = (token_losses * loss_weights).sum()

        with torch.no_grad():
            before_updates = whole.old if config.decoupled else trainer_logprobs
            # The statistics are stacked in the order of `Stat`.
            token_stats = torch.stack(
                [
                    torch.ones_like(ratio),
                    (before_updates - whole.inference).abs(),
                    inputs.ratio,
                    (ratio != inputs.clipped_ratio).to(ratio.dtype),
                    kl,
                    entropy,
                    outside_trust_region.to(ratio.dtype),
                    in_far_sample.to(ratio.dtype),
                ]
            )
            stats = torch.where(trained, token_stats, 0.0).double().sum(dim=(1, 2))
            trained_logprobs = torch.where(trained, trainer_logprobs, 0.0)
        return loss, stats, trained_logprobs
