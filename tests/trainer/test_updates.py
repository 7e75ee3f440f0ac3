"""Several updates per batch on real tensors. Groups are threads, as in test_windows.py."""

import copy
import itertools
from dataclasses import replace

import numpy as np
import pytest
import threaded_groups
import torch
from threaded_groups import BATCH, assert_equal, work

from torchtitan_rl_ft.base.events.types import Verdict
from torchtitan_rl_ft.config.sections import RLSection
from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.trainer.losses.micro_batch import SAMPLE_LOG_RATIO
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss, Stat
from torchtitan_rl_ft.trainer.replica import peers
from torchtitan_rl_ft.trainer.replica.group import Quorum
from torchtitan_rl_ft.trainer.step.updates import split

ALONE = Quorum(1, 0, 1)
IN_THIRD_UPDATE = 17  # BATCH has 8 prompt groups of 4 samples


class Trainer(threaded_groups.Trainer):
    def __init__(self, count=4, recovery=None, **loss):
        sections = {
            "loss": PolicyLoss.Config(decoupled=count > 1, **loss),
            "recovery": recovery or RecoverySection(),
            "rl": RLSection(updates_per_batch=count, skip_zero_gradient=True),
        }
        super().__init__(None, sections)
        self.attempt.one_of_two, self.wrong_in = True, None

    def forward_backward(self, rows):
        return super().forward_backward(rows) + (len(self.steps_done) + 1 == self.wrong_in)

    def held(self):
        return copy.deepcopy(self.state.tensors())


def together(*trainers, **options):
    return threaded_groups.together(*trainers, **options)[0]


@pytest.mark.parametrize(("count", "sizes"), [(4, [8] * 4), (3, [12, 12, 8]), (9, [4] * 8)])
def test_updates_are_runs_of_whole_prompt_groups(count, sizes):
    parts = split(work(Trainer(), ALONE), count)
    assert [len(part.claim.samples) for part in parts] == sizes
    assert np.concatenate([part.claim.samples for part in parts]).tolist() == list(range(32))
    assert sum(part.update.weight for part in parts) == pytest.approx(1)


def test_the_number_of_groups_changes_neither_weights_nor_metrics():
    alone, three = Trainer(record=True), [Trainer(record=True) for _ in range(3)]
    expected, found = together(alone).outcome, together(*three).outcome
    torch.testing.assert_close(three[0].held(), alone.held())
    assert found.loss == pytest.approx(expected.loss, rel=1e-4)
    assert found.stats[Stat.TOKENS] == BATCH.arrays["loss_mask"].sum()
    assert ((found.logprobs < 0) == BATCH.arrays["loss_mask"]).all()
    assert set(found.owners[:8]) == set(found.owners[-8:]) == {0, 1, 2}


def test_the_clip_acts_and_the_four_losses_differ():
    """On samples of the policy itself, where one update gives all four the same gradient."""
    own = together(Trainer(1, record=True)).outcome.logprobs.astype(np.float32)
    batch = replace(BATCH, arrays=BATCH.arrays | {"logprobs": own})
    losses = (
        {"kind": "grpo"},
        {"kind": "grpo", "clip_ratio_high": 0.28},  # DAPO
        {"kind": "gspo", "clip_ratio_low": 3e-4, "clip_ratio_high": 4e-4},
        {"kind": "cispo", "clip_ratio_low": 1.0, "clip_ratio_high": 4.0},
    )
    for count in (1, 4):
        trainers = [Trainer(count, on_policy=True, **keys) for keys in losses]
        for trainer in trainers:
            trainer.optimizers.optimizers[0].param_groups[0]["lr"] = 0.05
            if trainer.loss_fn.objective.sequence_level:
                trainer.forward_backward = with_sample_ratios(trainer)
        stats = [together(trainer, batch=batch).outcome.stats for trainer in trainers]
        assert [s[Stat.CLIPPED] > 0 for s in stats[:3]] == [count > 1] * 3
        assert all(s[Stat.ABS_LOGPROB_DIFF] < 1e-4 for s in stats)
        for a, b in itertools.combinations(trainers, 2):
            assert (a.model[1].weight.dist(b.model[1].weight) > 1e-3) == (count > 1)


def with_sample_ratios(trainer):
    def forward_backward(rows):
        labels, now = rows.labels_BAC[0], trainer.logprobs(rows)[0]
        samples = (now - trainer.loss_fn.policies(now, labels).old).split(rows.answer_lengths)
        labels[:, SAMPLE_LOG_RATIO] = torch.cat([s.mean().expand_as(s) for s in samples])
        return Trainer.forward_backward(trainer, rows)

    return forward_backward


@pytest.mark.parametrize("after", [1, 2, 3])
def test_a_group_that_dies_between_updates_leaves_no_trace(after):
    calm, (survivor, victim) = (Trainer(), Trainer()), (Trainer(), Trainer())
    together(*calm), together(*calm), together(survivor, victim)
    before, victim.kill_at = survivor.held(), after
    assert together(survivor, victim).cause.startswith(f"update {after + 1} of 4: ")
    assert_equal(survivor.held(), before)
    assert_equal(victim.held(), before)  # an exception restores the state too
    assert together(survivor).committed
    assert_equal(survivor.held(), calm[0].held())


def test_a_refused_vote_undoes_the_updates():
    trainer = Trainer()
    before, trainer.group.should_commit = trainer.held(), lambda local: False
    assert not together(trainer).committed and len(trainer.steps_done) == 3
    assert_equal(trainer.held(), before)


def test_a_non_finite_update_refuses_the_whole_batch():
    a, b = Trainer(), Trainer()
    before, a.poisoned, b.poisoned = a.held(), {IN_THIRD_UPDATE}, {IN_THIRD_UPDATE}
    assert together(a, b).comparison.arbitrating
    result = together(a, b)
    assert result.numeric and not result.committed and "update 3 of 4" in result.cause
    assert_equal(a.held(), before)
    assert_equal(b.held(), before)


def test_the_first_proof_fails_if_a_group_abstains_or_splits_differently():
    a, b = Trainer(), Trainer(2)
    assert together(a, b, abstains=b).cause == "update 1 of 4: 1 group(s) abstained"
    assert "not trained exactly once" in together(a, b).cause and not a.steps_done


@pytest.mark.parametrize(("zeroed", "ends"), [("advantages", [8, 16]), ("weights", None)])
def test_an_update_without_a_gradient_is_the_same_with_and_without_skipping(zeroed, ends):
    batch = copy.deepcopy(BATCH)
    batch.arrays[zeroed][slice(*(ends or batch.arrays["sample_offsets"][[8, 16]]))] = 0
    skips, computes = Trainer(), Trainer()
    computes.attempt.skip_zero_gradient = False
    assert together(skips, batch=batch).committed and together(computes, batch=batch).committed
    assert_equal(skips.held(), computes.held())
    assert len(work(skips, ALONE, batch=batch).skipped) == 8
    assert len(work(Trainer(entropy_coef=0.1), ALONE, batch=batch).skipped) == 0


@pytest.mark.parametrize("verdict", [Verdict.TRANSIENT, Verdict.PERSISTENT])
def test_a_wrong_result_in_a_later_update_is_judged_on_that_update(verdict):
    recovery = RecoverySection(rerun_mode="validate_results", rerun_interval=1)
    trainers = [Trainer(recovery=recovery) for _ in range(3)]
    trainers[1].wrong_in = 2
    assert together(*trainers).cause.startswith("update 2 of 4: groups [0, 1, 2] disagree")
    if verdict is Verdict.TRANSIENT:
        trainers[1].wrong_in = None
    result = together(*trainers)
    assert {(f.verdict, f.groups) for f in result.comparison.ruling.findings} == {(verdict, (1,))}
    assert result.committed == (verdict is Verdict.TRANSIENT)


def test_a_later_update_reruns_the_shares_that_have_old_logprobs():
    """Guards forget their disputes during an attempt if a group has missed one of their tables."""
    trainers = [Trainer(2) for _ in range(2)]
    for rank, trainer in enumerate(trainers):

        def shares(step, quorum, update, rank=rank, trainer=trainer):
            return [1 - rank] if trainer.steps_done else []

        trainer.attempt.guards.shares_to_rerun = shares
        trainer.attempt.guards.rerun.validates = True
    assert together(*trainers).committed


def test_a_group_that_is_slow_only_in_a_later_update_is_waited_for(monkeypatch):
    monkeypatch.setattr(peers, "POLL_S", 0)
    phases = ["forward_backward", "reduce", "forward_backward", "reduce"]
    peer = {"alive": True, "set_aside": False, "replica_id": 1}
    others = peers.Peers(0, lambda: [peer | {"phase": phases.pop(0)}])
    # The second sum times out. In the retry, the first one needs no wait.
    for timeout_s, last in ((0, True), (60, False), (60, True)):
        with others.around_sum({"b": 1}, timeout_s, last):
            pass
    assert not phases
