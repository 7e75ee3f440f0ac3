"""One attempt on one of several ranks of a group. tests/simulation has groups of one rank."""

from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from threaded_groups import BATCH, Meeting, Trainer, together, work

from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.trainer.errors import PassTooLarge
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.replica.group import Quorum
from torchtitan_rl_ft.trainer.replica.shards import DataParallel
from torchtitan_rl_ft.trainer.step.attempt import Refusal

ALONE = Quorum(1, 0, 1, ["0:x"])


def gradient(trainer):
    return torch.cat([p.grad.flatten() for p in trainer.model.parameters()])


def computed_by(trainer):
    """A list that receives the samples of each micro-batch."""
    rows, run = [], trainer.forward_backward
    trainer.forward_backward = lambda row: rows.append(row.samples.tolist()) or run(row)
    return rows


def test_all_ranks_of_all_groups_own_each_sample_once_even_if_it_is_skipped():
    advantages = BATCH.arrays["advantages"] * (np.arange(BATCH.n_samples) % 3 > 0)
    batch, owned = replace(BATCH, arrays=BATCH.arrays | {"advantages": advantages}), []
    for group, rank in np.ndindex(2, 3):
        trainer = Trainer(None)
        trainer.attempt.dp = DataParallel(rank, 3)
        planned = work(trainer, Quorum(2, group, 1), batch=batch)
        owned += trainer.attempt.forward_backward(planned).samples.tolist()
    assert len(planned.skipped) == 11 and sorted(owned) == [*range(BATCH.n_samples)]


def test_a_vector_is_summed_in_the_group_and_then_over_the_groups():
    attempt = Trainer(None).attempt
    attempt.dp = Mock(sum=lambda vector: vector.add_(1))
    attempt.group = Mock(all_reduce=lambda vector: lambda: vector.mul_(2))
    assert attempt.sum_over_ranks(torch.ones(1)).item() == 4


@pytest.mark.parametrize("sharded", [False, True])
def test_the_sum_is_clipped_and_its_norm_before_that_is_reported(sharded):
    plain, trainers = Trainer(None), [Trainer(None), Trainer(None)]
    for trainer in trainers:
        trainer.config.training.max_norm = 0.01
        trainer.attempt.max_norm = None if sharded else 0.01
    together(plain)
    assert together(*trainers)[0].grad_norm == pytest.approx(
        gradient(plain).norm().item(), rel=1e-4
    )
    assert gradient(trainers[0]).norm().item() == pytest.approx(0.01, rel=1e-3)


def test_the_failure_of_another_rank_refuses_the_step_without_a_verdict():
    trainer = Trainer(None)
    trainer.attempt.link = Mock(all_agree=lambda mine: False)
    trainer.group.should_commit = lambda local: False
    (result,) = together(trainer)
    assert not result.committed and result.outcome is None and "another rank" in result.cause


def test_torchft_hears_why_a_step_is_refused():
    trainer = Trainer(None)
    trainer.poisoned = {0}
    assert together(trainer)[0].cause == str(trainer.group.error) != ""


def test_only_an_error_between_groups_counts_as_a_failed_collective():
    """A quorum gets one flight record, which a failed check must not use up."""
    trainer = Trainer(None)
    trainer.poisoned = {0}
    (refused,) = together(trainer)
    assert "not finite" in refused.cause and not refused.collective_failed

    trainer.poisoned = set()
    trainer.group.all_reduce = lambda tensor: lambda: trainer.group.report_error(OSError("reset"))
    (failed,) = together(trainer)
    assert failed.collective_failed and "reset" in failed.cause


def test_without_the_check_a_nan_is_committed():
    trainer = Trainer(None, {"recovery": RecoverySection(check_for_nan_in_loss_and_grad=False)})
    trainer.poisoned = {0}
    (result,) = together(trainer)
    assert result.committed and not result.outcome.nonfinite


@pytest.mark.parametrize("setting", ["teacher_coef", "entropy_coef", "kl_coef", "function"])
def test_no_sample_is_skipped_if_the_loss_needs_no_advantage(setting):
    trainer = Trainer(None, {"loss": PolicyLoss.Config()})
    flat = replace(BATCH, arrays=BATCH.arrays | {"advantages": np.zeros(32, np.float32)})
    assert len(work(trainer, ALONE, batch=flat).skipped)
    setattr(trainer.loss_fn.config, setting, 1)
    assert not len(work(trainer, ALONE, batch=flat).skipped)


@pytest.mark.parametrize("one_of_two", [False, True])
def test_a_recall_ends_the_pass_after_one_micro_batch_and_holds_for_one_attempt(one_of_two):
    trainer, answers = Trainer(None), iter([True])
    trainer.attempt.one_of_two, rows = one_of_two, computed_by(trainer)
    trainer.attempt.is_recalled = lambda: next(answers, False)
    assert together(trainer)[0].kind is Refusal.RECALL and len(rows) == 1
    assert together(trainer)[0].committed


def on_slow_device(trainer, monkeypatch):
    """Its rows end only when the host waits. The returned list receives q for a row that is
    queued, w for a wait, and a dot for a report of progress."""
    log = []

    def download(*tensors):
        log.append("q")
        copies = [tensor.detach() for tensor in tensors]
        return Mock(ready=lambda: False, result=lambda: log.append("w") or copies)

    monkeypatch.setattr("torchtitan_rl_ft.trainer.step.attempt.Download", download)
    trainer.attempt.phases = Mock(enter=lambda phase: log.append("."))
    return log


def test_the_host_stays_one_row_ahead_of_a_device_and_reads_every_result(monkeypatch):
    trainer, views = Trainer(None, {"loss": PolicyLoss.Config(record=True)}), [np.arange(32)]
    loss, logprobs = trainer.attempt.accumulate(BATCH, views)
    rows, log = computed_by(trainer), on_slow_device(trainer, monkeypatch)
    trainer.attempt.engine_gaps = gaps = Mock()
    np.testing.assert_equal(trainer.attempt.accumulate(BATCH, views), (loss, logprobs))
    assert len(rows) > 2 and "".join(log) == "q." + "qw." * (len(rows) - 1) + "w."
    assert [call.args[0].samples.tolist() for call in gaps.record.call_args_list] == rows


def test_a_recalled_pass_leaves_no_row_on_the_device(monkeypatch):
    trainer = Trainer(None)
    log = on_slow_device(trainer, monkeypatch)
    trainer.attempt.accumulate(BATCH, [np.arange(32)], stop=lambda: "w" in log)
    assert "".join(log) == "q.qw.w."


def test_the_peer_of_a_recalled_group_does_not_commit():
    recalled, peer = Trainer(None), Trainer(None)
    recalled.attempt.is_recalled = lambda: True
    assert together(recalled, peer)[1].cause == "1 group(s) abstained"


def test_a_pass_that_did_not_fit_starts_again_from_its_seed():
    trainer, calm, errors = Trainer(None), Trainer(None), [PassTooLarge("", can_repeat=True)]
    run, trainer.seed_step = trainer.forward_backward, Mock()

    def forward_backward(rows):
        if errors:
            raise errors.pop()
        return run(rows)

    trainer.forward_backward = forward_backward
    together(trainer), together(calm)
    trainer.seed_step.assert_called_once_with(0)
    assert torch.equal(gradient(trainer), gradient(calm))


def lose_the_peer(trainer):
    """An attempt in which the second of two groups has died before the sum."""
    trainer.group.join(Meeting(2), 0)
    trainer.group.meeting.barrier.abort()
    assert not trainer.attempt.run(work(trainer, Quorum(2, 0, 1, ["0:x", "1:x"]))).committed
    trainer.discard()


@pytest.mark.parametrize(
    "change", [None, "step", "heal", "newcomer", "abstention", "nan", "recall", "another rank"]
)
def test_gradients_are_kept_only_while_they_are_whole_and_still_apply(change):
    trainer, calm = Trainer(None), Trainer(None)
    attempt = trainer.attempt
    attempt.max_norm, calm.attempt.max_norm = 0.01, 0.01  # kept ones must not be clipped
    trainer.poisoned = {*range(BATCH.n_samples)} if change == "nan" else set()
    attempt.is_recalled = lambda: change == "recall"
    attempt.link = Mock(all_agree=lambda mine: mine and change != "another rank")
    lose_the_peer(trainer)
    trainer.poisoned, attempt.is_recalled, attempt.link = set(), lambda: False, calm.attempt.link
    if change == "abstention":
        together(trainer, abstains=trainer)
        trainer.discard()
    if change == "newcomer":
        work(trainer, Quorum(2, 0, 2, ["0:x", "1:y"]))
    rows, quorum = computed_by(trainer), replace(ALONE, must_heal=change == "heal")
    trainer.group.join(Meeting(1), 0)
    result = attempt.run(work(trainer, quorum, step=int(change == "step")))
    assert (sum(map(len, rows)) < BATCH.n_samples) == (change is None)
    (expected,) = together(calm)
    torch.testing.assert_close(gradient(trainer), gradient(calm))
    assert result.outcome.loss == pytest.approx(expected.outcome.loss, rel=1e-4)
    np.testing.assert_allclose(result.outcome.stats, expected.outcome.stats, rtol=1e-4)


def test_a_share_that_is_computed_for_comparison_leaves_no_trace():
    sections = {"recovery": RecoverySection(rerun_mode="validate_results")}
    checking, plain = [Trainer(None, sections) for _ in "ab"], [Trainer(None) for _ in "ab"]
    checking[0].seed_step = Mock()
    found, expected = together(*checking)[0].outcome, together(*plain)[0].outcome
    assert found.stats.tolist() == expected.stats.tolist() and checking[0].seed_step.called
    assert torch.equal(gradient(checking[0]), gradient(plain[0]))
