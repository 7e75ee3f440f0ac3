"""The mean gradient over everything that an engine can sample at one position.

Each token of the vocabulary is a sample, whose loss weight is the chance that the engine draws it.
The expected values are computed in float64 from the definitions.
"""

import numpy as np
import pytest
import torch
from made_up_choices import allowed_by, with_choices
from sealed_batches import sealed

from torchtitan_rl_ft.models.token_records.choices import LikeliestTokens, TruncatedSet
from torchtitan_rl_ft.trainer.losses.micro_batch import REFERENCE_LOGPROB, TARGET, token_labels
from torchtitan_rl_ft.trainer.losses.objectives import OBJECTIVES
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss

TRUNCATIONS = [{"top_p": 0.8}, {"top_k": 5}, {"top_p": 0.6, "top_k": 9}]


class Position:
    """The trainer's logits, and an engine that differs from it by `staleness`."""

    def __init__(self, vocabulary=24, staleness=0.0, spread=1.0, **truncation):
        generator = torch.Generator().manual_seed(0)
        logits, noise, self.rewards, self.teacher = torch.randn(4, vocabulary, generator=generator)
        self.logits = spread * logits.double()
        self.engine = (self.logits + staleness * noise).softmax(0)
        self.allowed = allowed_by(self.engine, **truncation)
        self.sampling = self.engine * self.allowed / self.engine[self.allowed].sum()
        self.truncated = bool(truncation)

    def gradient(self, rewards=None, offset=0.5, recorded=True, **config):
        """Of the loss, with respect to the logits."""
        rewards = self.rewards if rewards is None else rewards
        tokens = self.allowed.nonzero()[:, 0].tolist()
        weights = np.ravel([(0, self.sampling[t]) for t in tokens])
        batch = sealed([([0], [t], rewards[t], [self.engine[t].log()]) for t in tokens], weights)
        kind = TruncatedSet() if self.truncated else LikeliestTokens()
        if recorded:
            batch = with_choices(batch, kind, self.sampling.expand(len(tokens), -1), offset)
        labels = torch.from_numpy(token_labels(batch, np.arange(1, batch.n_tokens, 2), kind))
        labels[:, REFERENCE_LOGPROB] = self.teacher.log_softmax(0)[labels[:, TARGET].long()]
        loss = PolicyLoss.Config(**{"decoupled": True, "truncated": self.truncated, **config})
        logits = self.logits.float().requires_grad_()
        loss.build()(logits.repeat(1, len(tokens), 1), labels[None])[0].backward()
        return logits.grad.double()

    def of(self, function):
        """The gradient of `function` of the trainer's log-probs of the allowed tokens."""
        logits = self.logits.clone().requires_grad_()
        function(logits[self.allowed].log_softmax(0)).backward()
        return logits.grad

    def reward_gradient(self):
        return self.of(lambda logprobs: -(logprobs.exp() * self.rewards[self.allowed]).sum())

    def covariance(self, weight):
        """Between the reward and the weighted score, under the engine's distribution."""
        q, rewards = self.sampling[self.allowed], self.rewards[self.allowed].double()

        def loss(logprobs):
            weights = weight(logprobs.detach().exp() / q)
            return -(q * (rewards - q @ rewards) * weights * logprobs).sum()

        return self.of(loss)


def close(found, expected, tolerance=2e-6):
    torch.testing.assert_close(found, expected, rtol=0, atol=tolerance)


# Truncation -------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", OBJECTIVES)
@pytest.mark.parametrize("truncation", TRUNCATIONS)
@pytest.mark.parametrize("staleness", [0.0, 0.5])
def test_it_is_that_of_the_reward_of_the_truncated_policy(kind, truncation, staleness):
    position = Position(staleness=staleness, **truncation)
    close(position.gradient(kind=kind, ratio_cap=100), position.reward_gradient())


@pytest.mark.parametrize("truncation", TRUNCATIONS)
def test_a_constant_reward_teaches_nothing_but_did_without_the_sets(truncation):
    position, ones = Position(**truncation), torch.ones(24)
    assert position.gradient(ones).abs().max() < 1e-6
    uncorrected = position.gradient(ones, recorded=False)
    close(uncorrected, position.engine - position.sampling)
    assert uncorrected.abs().max() > 0.01


def test_a_token_without_an_alternative_has_no_gradient():
    assert not Position(top_p=0.01).gradient().any()


def test_a_teacher_gives_the_divergence_of_the_truncated_policies():
    position = Position(top_p=0.8)
    teacher = position.teacher.double()[position.allowed].log_softmax(0)
    expected = position.of(lambda logprobs: (logprobs.exp() * (logprobs - teacher)).sum())
    close(position.gradient(teacher_coef=1.0, teacher_only=True), expected)


@pytest.mark.parametrize("staleness", [0.0, 0.3])
def test_a_set_that_no_record_can_list_is_right_on_average_over_its_draws(staleness):
    """The mean is over a grid of offsets, which leaves an error of about one over their number."""
    position = Position(100, staleness, spread=0.3, top_p=0.9)
    position.rewards += 2
    assert position.allowed.sum() > 80
    offsets, expected = (np.arange(50) + 0.5) / 50, position.reward_gradient()
    each = torch.stack([position.gradient(offset=u, ratio_cap=100) for u in offsets])
    assert not each[:, ~position.allowed].abs().gt(1e-7).any()
    assert (each.mean(0) - expected).norm() < 0.03 * expected.norm()
    assert (each[0] - expected).norm() > 0.3 * expected.norm()


# Score centering --------------------------------------------------------------------------

WEIGHTS = [({"kind": kind}, lambda ratio: ratio.clamp(max=2)) for kind in OBJECTIVES]
WEIGHTS += [
    ({"kind": "tis", "decoupled": False}, lambda ratio: ratio.clamp(max=2)),
    ({"kind": "cispo", "decoupled": False}, lambda ratio: ratio.clamp(0.8, 1.2)),
]


@pytest.mark.parametrize(("config", "weight"), WEIGHTS)
@pytest.mark.parametrize("truncation", [{}, {"top_p": 0.9}])
def test_centering_leaves_only_the_covariance_with_the_reward(config, weight, truncation):
    position = Position(staleness=1.0, **truncation)
    position.rewards += 3
    expected = position.covariance(weight)
    close(position.gradient(score_centering=True, **config), expected)
    assert (position.gradient(**config) - expected).norm() > 0.3 * expected.norm()


def test_centering_is_exact_if_the_engine_divides_the_unlisted_rest_as_the_trainer_does():
    position = Position(100, staleness=1.0)
    rest = position.engine.argsort(descending=True)[32:]
    position.engine[rest] = 1e-3 * position.logits[rest].softmax(0)
    position.engine = position.sampling = position.engine / position.engine.sum()
    position.rewards += 3
    expected = position.covariance(lambda ratio: ratio.clamp(max=2))
    close(position.gradient(score_centering=True), expected)


def test_centering_removes_most_of_the_drift_otherwise():
    position, ones = Position(500, staleness=1.0, spread=3.0), torch.ones(500)
    centered = position.gradient(ones, score_centering=True)
    assert centered.norm() < 0.1 * position.gradient(ones).norm()


@pytest.mark.parametrize("position", [Position(), Position(100), Position(100, spread=10.0)])
def test_centering_changes_nothing_for_an_engine_with_the_trainers_policy(position):
    close(position.gradient(score_centering=True), position.gradient())


def test_a_batch_without_records_is_trained_without_centering():
    position = Position(staleness=1.0)
    close(position.gradient(recorded=False, score_centering=True), position.gradient())
