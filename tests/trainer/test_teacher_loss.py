"""The expected gradient of the loss with a teacher is that of the exact reverse KL divergence."""

import pytest
import torch
from torch.distributions import Categorical, kl_divergence

from torchtitan_rl_ft.trainer.losses import micro_batch
from torchtitan_rl_ft.trainer.losses.objectives import OBJECTIVES
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss, Stat

VOCAB = 12
STUDENT, TEACHER, NOISE, REWARDS = torch.randn(4, VOCAB, generator=torch.Generator().manual_seed(0))


def expected_gradient(teacher=TEACHER, sampler=STUDENT, old=None, advantages=0.0, **config):
    """Of one position: each token is a sample, weighted by the chance that `sampler` draws it."""
    loss = PolicyLoss.Config(**{"teacher_coef": 1.0, "decoupled": True, **config}).build()
    temperature, labels = loss.config.temperature, torch.zeros(1, VOCAB, micro_batch.CHANNELS)
    labels[..., micro_batch.TARGET] = torch.arange(VOCAB)
    labels[..., micro_batch.WEIGHT] = (sampler / temperature).softmax(0)
    labels[..., micro_batch.ADVANTAGE] = advantages
    labels[..., micro_batch.INFERENCE_LOGPROB] = (sampler / temperature).log_softmax(0)
    labels[..., micro_batch.REFERENCE_LOGPROB] = teacher.log_softmax(0)
    labels[..., micro_batch.OLD_LOGPROB] = torch.nan if old is None else old.log_softmax(0)
    logits = STUDENT.clone().requires_grad_()
    loss(logits.repeat(1, VOCAB, 1), labels)[0].backward()
    log_ratios = STUDENT.log_softmax(0) - teacher.log_softmax(0)
    assert loss.take_stats()[Stat.KL].item() == pytest.approx(log_ratios.sum().item(), abs=1e-4)
    return logits.grad


def exact_gradient(teacher=TEACHER, temperature=1.0, coef=1.0, rewards=0.0):
    logits = STUDENT.clone().requires_grad_()
    student, target = (Categorical(logits=each / temperature) for each in (logits, teacher))
    (coef * kl_divergence(student, target) - (student.probs * rewards).sum()).backward()
    return logits.grad


@pytest.mark.parametrize("kind", OBJECTIVES)
@pytest.mark.parametrize("temperature", [0.6, 1.0, 1.5])
@pytest.mark.parametrize("teacher", [STUDENT, TEACHER, 10 * TEACHER], ids=["same", "near", "far"])
def test_on_policy(kind, temperature, teacher):
    found = expected_gradient(teacher, kind=kind, temperature=temperature)
    torch.testing.assert_close(found, exact_gradient(teacher, temperature))


@pytest.mark.parametrize("kind", ["grpo", "tis", "cispo"])
@pytest.mark.parametrize("case", [{}, {"decoupled": False}, {"old": STUDENT - 0.05 * NOISE}])
def test_old_samples_and_later_updates_within_the_clip(kind, case):
    found = expected_gradient(sampler=STUDENT + 0.05 * NOISE, kind=kind, **case)
    torch.testing.assert_close(found, exact_gradient())


@pytest.mark.parametrize("only", [False, True])
def test_beside_a_reward(only):
    found = expected_gradient(advantages=REWARDS, teacher_coef=0.3, teacher_only=only)
    torch.testing.assert_close(found, exact_gradient(coef=0.3, rewards=0.0 if only else REWARDS))
