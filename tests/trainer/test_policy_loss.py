"""Policy losses against formulas written out by hand, and what must not reach the gradient."""

import math
from typing import get_args, get_type_hints

import numpy as np
import pytest
import torch
from padded_rows import micro_batches, row_length
from sealed_batches import SAMPLES, sealed
from torchtitan.components.loss import IGNORE_INDEX

from torchtitan_rl_ft.config.sections import RLSection
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.micro_batch import (
    CHANNELS,
    INFERENCE_LOGPROB,
    SAMPLE_LOG_RATIO,
    TARGET,
)
from torchtitan_rl_ft.trainer.losses.objectives import OBJECTIVES
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss, Stat

VOCAB = 11


def only_micro_batch(batch, rows=None):
    rows = rows or batch.n_samples
    indices = np.arange(batch.n_samples)
    length = row_length(batch)
    (mb,) = micro_batches(batch, indices, rows=rows, length=length, count=1)
    return mb


def logits_for(mb, seed=0):
    torch.manual_seed(seed)
    rows, length = mb.input_BS.shape
    return torch.randn(rows, length, VOCAB, requires_grad=True)


def expected_loss(batch, logits, low=0.2, high=0.2, cap=2.0):
    logprobs = torch.log_softmax(logits.detach(), dim=-1)
    total, a = 0.0, batch.arrays
    for i in range(batch.n_samples):
        start, end = a["sample_offsets"][i], a["sample_offsets"][i + 1]
        for t in range(start + 1, end):
            if not a["loss_mask"][t]:
                continue
            lp = float(logprobs[i, t - start - 1, a["tokens"][t]])
            r = min(math.exp(lp - a["logprobs"][t]), cap)
            clipped = min(max(r, 1 - low), 1 + high)
            total += -min(r * a["advantages"][i], clipped * a["advantages"][i]) * a["weights"][t]
    return total


def test_grpo_equals_the_formula():
    batch = sealed(SAMPLES)
    mb = only_micro_batch(batch)
    logits = logits_for(mb)
    loss, _ = PolicyLoss.Config().build()(logits, mb.labels_BSC)
    assert float(loss) == pytest.approx(expected_loss(batch, logits), rel=1e-5)


@pytest.mark.parametrize("kind", OBJECTIVES)
def test_an_engines_rounding_does_not_reach_an_on_policy_gradient(kind):
    def gradient(engine_error, on_policy):
        mb = only_micro_batch(sealed(SAMPLES))
        logits, labels = logits_for(mb), mb.labels_BSC
        targets = labels[..., TARGET, None].long().clamp(min=0)
        exact = logits.detach().log_softmax(-1).gather(-1, targets)[..., 0]
        labels[..., INFERENCE_LOGPROB] = exact - engine_error
        labels[..., SAMPLE_LOG_RATIO] = engine_error
        PolicyLoss.Config(kind=kind, on_policy=on_policy).build()(logits, labels)[0].backward()
        return logits.grad

    assert torch.equal(gradient(1e-4, True), gradient(-1e-5, True))
    torch.testing.assert_close(gradient(1e-4, True), gradient(0.0, False))
    assert not torch.equal(gradient(1e-4, False), gradient(-1e-5, False))
    assert torch.equal(gradient(0.01, True), gradient(0.01, False)), "a real gap is corrected"


def test_tis_gradient_is_the_weighted_policy_gradient():
    batch = sealed(SAMPLES)
    mb = only_micro_batch(batch)
    logits = logits_for(mb)
    PolicyLoss.Config(kind="tis", ratio_cap=1.5).build()(logits, mb.labels_BSC)[0].backward()
    other = logits.detach().clone().requires_grad_()
    logprobs = torch.log_softmax(other, dim=-1)
    objective = torch.zeros(())
    a = batch.arrays
    for i in range(batch.n_samples):
        start, end = a["sample_offsets"][i], a["sample_offsets"][i + 1]
        for t in range(start + int(a["prompt_lens"][i]), end):
            lp = logprobs[i, t - start - 1, int(a["tokens"][t])]
            r = min(math.exp(float(lp.detach()) - a["logprobs"][t]), 1.5)
            objective = objective - r * float(a["advantages"][i]) * lp * float(a["weights"][t])
    objective.backward()
    torch.testing.assert_close(logits.grad, other.grad)


def test_tis_is_ppo_on_recomputed_old_logprobs_with_a_truncated_mismatch_weight():
    """With one optimizer step per batch, the old policy is the one in training."""
    mb = only_micro_batch(sealed(SAMPLES))
    logits, other = logits_for(mb), logits_for(mb)
    PolicyLoss.Config(kind="tis", ratio_cap=1.5).build()(logits, mb.labels_BSC)[0].backward()
    target, weight, advantage, engine, *_ = mb.labels_BSC.unbind(-1)
    new = other.log_softmax(-1).gather(-1, target.long().clamp(min=0)[..., None])[..., 0]
    old = new.detach()
    ratio, mismatch = (new - old).exp(), (old - engine).exp().clamp(max=1.5)
    ppo = -torch.minimum(ratio * advantage, ratio.clamp(0.8, 1.2) * advantage)
    (weight * mismatch * ppo).sum().backward()
    torch.testing.assert_close(logits.grad, other.grad)


def test_prompt_padding_and_empty_rows_add_nothing():
    batch = sealed(SAMPLES)
    exact, padded = only_micro_batch(batch), only_micro_batch(batch, rows=8)
    logits = logits_for(padded)
    loss, _ = PolicyLoss.Config().build()(logits, padded.labels_BSC)
    loss.backward()
    alone, _ = PolicyLoss.Config().build()(logits[:3].detach(), exact.labels_BSC)
    assert float(loss) == pytest.approx(float(alone), rel=1e-6)
    assert torch.all(logits.grad[3:] == 0)
    untrained = padded.labels_BSC[..., 0] == IGNORE_INDEX
    assert torch.all(logits.grad[untrained] == 0)


def test_nonfinite_behaviour_logprob_without_weight_gives_zero_gradient_there():
    samples = [([1, 2], [3, 4], 1.0, [float("nan"), -2.0])]
    batch = sealed(samples, weights=[0, 0, 0, 1.0])
    mb = only_micro_batch(batch)
    logits = logits_for(mb)
    loss, _ = PolicyLoss.Config().build()(logits, mb.labels_BSC)
    loss.backward()
    assert torch.isfinite(loss) and torch.isfinite(logits.grad).all()
    assert torch.all(logits.grad[0, 1] == 0)


@pytest.mark.parametrize("behaviour", [-50.0, -1e30, -float("inf")])
@pytest.mark.parametrize("advantage", [1.0, -1.0])
def test_a_huge_ratio_stays_finite(behaviour, advantage):
    batch = sealed([([1], [2], advantage, [behaviour])])
    mb = only_micro_batch(batch)
    logits = logits_for(mb)
    loss, _ = PolicyLoss.Config().build()(logits, mb.labels_BSC)
    loss.backward()
    assert torch.isfinite(loss) and torch.isfinite(logits.grad).all()


def test_kl_is_zero_on_the_reference_itself_and_positive_elsewhere():
    batch = sealed([([1], [2, 3], 0.0, [-1.0, -1.0])])
    mb = only_micro_batch(batch)
    logits = logits_for(mb)
    labels = mb.labels_BSC.clone()
    logprobs = torch.log_softmax(logits.detach(), -1)
    labels[..., 4] = logprobs.gather(-1, labels[..., 0].clamp(min=0).long().unsqueeze(-1))[..., 0]
    loss_fn = PolicyLoss.Config(kl_coef=0.1).build()
    assert float(loss_fn(logits, labels)[0]) == pytest.approx(0.0, abs=1e-7)
    labels[..., 4] += 0.5
    assert float(loss_fn(logits, labels)[0]) > 0


@pytest.mark.parametrize("kind", OBJECTIVES)
@pytest.mark.parametrize("behaviour", [-1e30, -2.4, 0.0])
def test_an_advantage_of_zero_gives_exactly_no_loss_and_no_gradient(kind, behaviour):
    mb = only_micro_batch(sealed([([1], [2, 3], 0.0, [behaviour] * 2)]))
    mb.labels_BSC[..., SAMPLE_LOG_RATIO] = -2.4 - behaviour
    logits = logits_for(mb)
    loss, _ = PolicyLoss.Config(kind=kind).build()(logits, mb.labels_BSC)
    loss.backward()
    assert loss == 0 and not logits.grad.any()


def test_stats_are_sums_over_trained_tokens_and_are_taken_once():
    batch = sealed(SAMPLES)
    mb = only_micro_batch(batch)
    loss_fn = PolicyLoss.Config().build()
    loss_fn(logits_for(mb), mb.labels_BSC)
    loss_fn(logits_for(mb), mb.labels_BSC)
    stats = loss_fn.take_stats()
    assert stats[Stat.TOKENS] == 12
    assert stats[Stat.ENTROPY] > 0
    assert loss_fn.take_stats() is None


def test_any_split_of_a_batch_sums_to_the_same_gradient():
    """The weights are sealed over the whole batch: shards and micro-batches never enter."""
    batch = sealed([([1, 2], [i % VOCAB, 4], (-1.0) ** i, [-2.0, -2.0]) for i in range(7)])
    weight = torch.randn(VOCAB, VOCAB, generator=torch.Generator().manual_seed(1))

    def gradient(shards):
        w = weight.clone().requires_grad_()
        for indices in shards:
            length = row_length(batch)
            count = -(-max(1, len(indices)) // 2)
            for mb in micro_batches(batch, indices, rows=2, length=length, count=count):
                logits = torch.nn.functional.one_hot(mb.input_BS, VOCAB).float() @ w
                PolicyLoss.Config().build()(logits, mb.labels_BSC)[0].backward()
        return w.grad

    whole = gradient([np.arange(7)])
    split = gradient([np.array([0, 5]), np.array([], dtype=np.int64), np.array([1, 2, 3, 4, 6])])
    assert float((whole - split).norm() / whole.norm()) < 1e-5


def test_labels_hold_everything_the_loss_needs():
    assert only_micro_batch(sealed(SAMPLES)).labels_BSC.shape[-1] == CHANNELS


def test_a_sample_that_is_too_long_is_named():
    with pytest.raises(ValueError, match="holds a sample of 5 tokens"):
        MicroBatcher(full_samples=1, seq_len=3).split(sealed(SAMPLES), [np.arange(3)], 0)


def test_the_config_offers_exactly_the_objectives():
    assert set(get_args(get_type_hints(RLSection)["loss"])) == set(OBJECTIVES)
    with pytest.raises(ValueError, match="'ppo' is not one of grpo, tis"):
        PolicyLoss(PolicyLoss.Config(kind="ppo"))
