"""Skipping samples without a gradient changes neither the update nor the ledger's counts."""

import dataclasses

import numpy as np
import pytest
import torch
from sealed_batches import sealed
from threaded_groups import Trainer, together, work

from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.skipping import without_gradient
from torchtitan_rl_ft.trainer.replica.group import Quorum
from torchtitan_rl_ft.trainer.step.commit import commit_record, step_metrics


def batch_of(advantages):
    """Sample i has i % 4 answer tokens."""
    answers = [[3 + i % 5] * (i % 4) for i in range(len(advantages))]
    pairs = zip(answers, advantages, strict=True)
    return sealed([([1, 2], answer, a, [-2.0] * len(answer)) for answer, a in pairs])


MIXED = batch_of([1.0, 0.0, -1.0, 0.0, 0.0, 0.5, 0.0, 0.0, 0.0, 0.0, 2.0, 0.0])
FLAT = batch_of([0.0] * 6)


def train(batch, groups, *, skip, semi_sync=False):
    """One step. Returns the first group, its work and result, and the samples that were run."""
    trainers, computed = [Trainer("local_sgd" if semi_sync else None) for _ in range(groups)], []
    for trainer in trainers:
        run = trainer.forward_backward
        trainer.forward_backward = lambda rows, run=run: computed.extend(rows.samples) or run(rows)
        trainer.attempt.skip_zero_gradient = skip
    results = together(*trainers, batch=batch)
    assert all(result.committed for result in results)
    quorum = Quorum(groups, 0, 1, members=[f"torchtitan_ft_{n}:id" for n in range(groups)])
    return trainers[0], work(trainers[0], quorum, batch=batch), results[0], sorted(computed)


def gradient(trainer):
    return torch.cat([p.grad.flatten() for p in trainer.model.parameters()])


@pytest.mark.parametrize("semi_sync", [False, True], ids=["sync", "semi_sync"])
@pytest.mark.parametrize("groups", [1, 2, 4])
@pytest.mark.parametrize(("batch", "needed"), [(MIXED, [2, 5, 10]), (FLAT, [3])])
def test_the_step_is_the_same_without_the_skipped_samples(batch, needed, groups, semi_sync):
    plain, _, expected, everything = train(batch, groups, skip=False, semi_sync=semi_sync)
    trainer, planned, result, computed = train(batch, groups, skip=True, semi_sync=semi_sync)
    assert computed == needed
    assert set(everything) >= {i for i in range(batch.n_samples) if i % 4}
    assert (gradient(trainer) - gradient(plain)).norm() <= 1e-5 * gradient(plain).norm()
    assert result.outcome.loss == pytest.approx(expected.outcome.loss, rel=1e-5)
    shares = commit_record(planned, result.outcome).shares
    assert sum(s.samples for s in shares) == batch.n_samples
    assert sum(s.tokens for s in shares) == batch.n_tokens
    metrics = step_metrics(planned, result.outcome, result.grad_norm, {}, {})
    assert metrics["trained_tokens"] == batch.arrays["loss_mask"].sum()
    assert metrics["skipped_samples"] == batch.n_samples - len(needed)
    assert metrics["entropy/mean"] > 0


@pytest.mark.parametrize("setting", [{"kl_coef": 0.1}, {"record": True}])
def test_nothing_is_skipped_when_every_sample_is_needed(setting):
    trainer, loss = Trainer(), PolicyLoss.Config(**setting).build()
    trainer.attempt = dataclasses.replace(trainer.attempt, loss=loss, skip_zero_gradient=True)
    assert len(work(trainer, Quorum(1, 0, 1), batch=MIXED).skipped) == 0


def test_a_sample_whose_tokens_are_all_masked_is_skipped():
    batch = batch_of([1.0] * 4)
    batch.arrays["weights"][: batch.arrays["sample_offsets"][3]] = 0
    np.testing.assert_array_equal(without_gradient(batch), [0, 1, 2])
