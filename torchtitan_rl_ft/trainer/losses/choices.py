"""The distribution from which an engine sampled each token, as the loss reads it from the labels.

A token's *choices* are the tokens that its record lists (models/token_records/choices.py). They
are either the set that `top_p` or `top_k` left, or the most likely tokens of the whole vocabulary.

Dimension key: B = 1 micro-batch, A answer tokens, W choices, C label channels.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from torchtitan_rl_ft.trainer.losses.micro_batch import CHANNELS

TINY = 1e-30
"""Stands in for a probability of 0 under a logarithm."""

LEAST_REST = 1e-6
"""One minus a sum of float32 probabilities is only rounding below this."""


class Choices(NamedTuple):
    """The choices of each token, as tensors of the shape [B, A, W].

    Attributes:
        ids: The token ids.
        engine_logprobs: The log-probs with which the engine would have sampled them.
        shares: The part of the engine's probability that each choice stands for. It is the
            choice's own probability, or, for a draw from a large set, an equal part of what the
            other choices leave. It is 0 for padding.
    """

    ids: torch.Tensor
    engine_logprobs: torch.Tensor
    shares: torch.Tensor

    @classmethod
    def of(cls, labels_BAC: torch.Tensor) -> Choices | None:
        """Read the choices from the labels. Return None if the job needs none."""
        if labels_BAC.shape[-1] == CHANNELS:
            return None
        signed_ids, probabilities = labels_BAC[..., CHANNELS:].chunk(2, dim=-1)
        drawn = signed_ids < 0
        ids = torch.where(drawn, -1 - signed_ids, signed_ids).long()
        rest = _rest(torch.where(drawn, 0.0, probabilities), least=0.0)
        shares = torch.where(drawn, rest / drawn.sum(-1, keepdim=True).clamp(min=1), probabilities)
        return cls(ids, probabilities.clamp(min=TINY).log(), shares)

    def log_mass(self, logprobs_BAW: torch.Tensor, target_logprobs: torch.Tensor) -> torch.Tensor:
        """Return the log of the probability that a policy gives to each truncated set, [B, A]. It
        is 0 for a token without choices.

        For a set that is listed whole, this is the sum over its tokens. Draws estimate their part
        by importance sampling. If the policy is the engine's, the estimate is exact, and its
        gradient is unbiased.

        Args:
            logprobs_BAW: The policy's log-probs of the choices.
            target_logprobs: Its log-probs of the sampled tokens.
        """
        is_choice = self.shares > 0
        log_weights = self.shares.clamp(min=TINY).log() - self.engine_logprobs
        terms = torch.where(is_choice, logprobs_BAW + log_weights, torch.finfo(torch.float32).min)
        log_mass = torch.where(is_choice.any(-1), terms.logsumexp(-1), 0.0)
        # The draws may miss the sampled token, whose probability in the set must not exceed 1.
        return log_mass + (target_logprobs - log_mass).detach().clamp(min=0.0)

    def with_rest(self, logprobs_BAW: torch.Tensor) -> tuple[Choices, torch.Tensor]:
        """Add one choice that stands for all tokens that are not listed, and return the choices
        with the policy's log-probs of them.

        For score centering, this assumes that the engine divides its remaining probability as the
        policy does (arXiv 2609.20807).
        """
        own_rest = _rest(torch.where(self.shares > 0, logprobs_BAW.exp(), 0.0), LEAST_REST)
        engine_rest = _rest(self.shares, LEAST_REST)
        added = Choices(torch.zeros_like(self.ids[..., :1]), engine_rest.log(), engine_rest)
        extended = Choices(*(torch.cat(pair, -1) for pair in zip(self, added, strict=True)))
        return extended, torch.cat([logprobs_BAW, own_rest.log()], -1)


def _rest(probabilities_BAW: torch.Tensor, least: float) -> torch.Tensor:
    return (1 - probabilities_BAW.sum(-1, keepdim=True)).clamp(min=least)
