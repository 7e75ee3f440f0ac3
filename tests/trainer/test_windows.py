"""Attempts at windows on real tensors: groups are threads, and their sums are made by hand."""

import copy

import numpy as np
import pytest
import torch
from threaded_groups import (
    BATCH,
    SYNC_STEPS,
    FakeGroup,
    Trainer,
    assert_equal,
    heal,
    together,
)

from torchtitan_rl_ft.trainer.semi_sync.window_work import WindowWork


@pytest.mark.parametrize("fragments", [1, 2])
def test_local_sgd_is_the_mean_of_the_groups_weighted_by_their_samples(fragments):
    a, b = Trainer(num_fragments=fragments), Trainer(num_fragments=fragments)
    before = a.parameters()
    local = []
    close = WindowWork.close

    def spy(window):  # what each group holds just before the outer step
        local.append(([p.clone() for p in window._parameters], window.totals.done.copy()))
        close(window)

    a.window._window.close = lambda: spy(a.window._window)
    b.window._window.close = lambda: spy(b.window._window)
    results = together(a, b)
    assert [r.committed for r in results] == [True, True]
    assert [len(t.steps_done) for t in (a, b)] == [SYNC_STEPS, SYNC_STEPS]
    assert_equal(a.parameters(), b.parameters())
    counts = [done.sum() for _, done in local]
    assert sum(counts) == BATCH.n_samples
    for i, (name, now) in enumerate(a.parameters().items()):
        mean = sum(n * p[i] for n, (p, _) in zip(counts, local, strict=True)) / sum(counts)
        torch.testing.assert_close(now, mean)
        assert not torch.equal(now, before[name])
    assert results[0].outcome.stats[0] == BATCH.arrays["loss_mask"].sum()


def test_diloco_moves_the_base_by_the_outer_rate_and_remembers_the_direction():
    one, other = Trainer("diloco", outer_lr=0.5, outer_momentum=0.9), Trainer()
    before = one.parameters()
    together(one)
    together(other)
    for name, mean in other.parameters().items():
        g = before[name] - mean
        torch.testing.assert_close(one.parameters()[name], before[name] - 0.5 * 1.9 * g)
        torch.testing.assert_close(one.outer.tensors()[name], g)


def test_a_loss_at_inner_step_3_of_4_costs_the_lost_groups_work_alone():
    a, b = (Trainer("diloco", outer_lr=0.7, outer_momentum=0.5) for _ in range(2))
    base = copy.deepcopy(a.state.state_dict())
    b.kill_at = 3
    refused, dead = together(a, b)
    assert dead is None and not refused.committed and not refused.numeric
    own_work = a.steps_done[-1]
    # The model holds the base: donors, checkpoints and publishing see nothing of the work.
    now = a.state.state_dict()
    assert_equal(now["parameters"], base["parameters"])
    assert_equal(now["optimizers"][0], base["optimizers"][0])
    assert a.window._window.totals.done.sum() == BATCH.n_samples // 2

    (alone,) = together(a)
    assert alone.committed
    assert 0 < len(a.steps_done) <= SYNC_STEPS  # the lost group's share, not its own
    assert not torch.equal(a.steps_done[0], base["parameters"]["0.0.weight"])
    assert not torch.equal(a.steps_done[0], own_work)
    assert alone.outcome.stats[0] == BATCH.arrays["loss_mask"].sum()

    back = Trainer("diloco", outer_lr=0.7, outer_momentum=0.5)
    heal(back, a)
    assert_equal(back.outer.tensors(), a.outer.tensors())
    committed = together(a, back, step=1, healed=(back,))
    assert all(r.committed for r in committed)
    assert_equal(a.parameters(), back.parameters())
    assert_equal(a.outer.tensors(), back.outer.tensors())


def test_a_group_that_comes_back_in_the_middle_holds_the_base_and_does_what_is_left():
    a, b = Trainer(), Trainer()
    b.kill_at = 3
    together(a, b)
    back = Trainer()
    heal(back, a)  # in the quorum, while the work of `a` is stashed
    results = together(a, back, healed=(back,))
    assert all(r.committed for r in results)
    assert len(a.steps_done) == len(back.steps_done) == 2  # half a share each
    assert_equal(a.parameters(), back.parameters())


def test_after_a_sync_that_failed_nothing_is_done_again():
    a, b = Trainer(), Trainer()
    vote = a.group.should_commit
    a.group.should_commit = b.group.should_commit = lambda local: False
    assert not any(r.committed for r in together(a, b))
    a.group.should_commit, b.group.should_commit = vote, FakeGroup.should_commit.__get__(b.group)
    results = together(a, b)
    assert all(r.committed for r in results)
    assert a.steps_done == b.steps_done == []


def test_groups_that_were_apart_discard_what_both_did():
    a, b = Trainer(), Trainer()
    for t in (a, b):  # each alone does the whole window, none may commit
        t.group.should_commit = lambda local: False
        together(t)
    del a.group.should_commit, b.group.should_commit
    results = together(a, b)
    assert all(r.committed for r in results)
    assert a.steps_done == b.steps_done == []
    assert a.window._window.totals.done.all() and not b.window._window.totals.done.any()
    assert_equal(a.parameters(), b.parameters())


def test_a_group_that_was_healed_forgets_its_work():
    a, b = Trainer(), Trainer()
    b.kill_at = 4
    together(a, b)
    heal(a, Trainer())
    (result,) = together(a, healed=(a,))
    assert result.committed and len(a.steps_done) == SYNC_STEPS


def test_one_group_on_another_history_refuses_before_any_inner_step():
    a, b = Trainer(), Trainer()
    result, _ = together(a, b, abstains=b)
    assert not result.committed and "abstained" in result.cause and a.steps_done == []


# Numbers that are not finite ---------------------------------------------------------------------


def test_a_group_whose_numbers_are_bad_is_left_out_healed_and_equal_again():
    a, b = (Trainer("diloco", outer_momentum=0.5) for _ in range(2))
    b.poisoned = set(range(BATCH.n_samples))  # whatever it computes
    base = b.parameters()
    results = together(a, b, step=4)
    assert not any(r.committed for r in results) and all(r.numeric for r in results)
    assert b.group.steps_set == [0] and a.group.steps_set == []
    assert_equal(b.parameters(), base)
    heal(b, a)
    b.poisoned = set()  # a group that stays wrong is in test_wrong_shares.py
    results = together(a, b, step=4, healed=(b,))
    assert all(r.committed for r in results)
    assert b.steps_done == [] and len(a.steps_done) > 0
    assert_equal(a.parameters(), b.parameters())
    assert all(torch.isfinite(p).all() for p in a.parameters().values())
    assert all(r.committed for r in together(a, b, step=5))
    assert len(b.steps_done) == SYNC_STEPS


def test_a_group_that_found_no_donor_keeps_its_place_in_the_history():
    a, b = Trainer(), Trainer()
    b.poisoned = set(range(BATCH.n_samples))
    together(a, b, step=4)
    b.poisoned = set()
    (result,) = together(b, step=4)  # the other has died meanwhile
    assert result.committed and b.group.steps_set == [0, 4]


def test_a_bad_sample_is_skipped_by_all_and_nobody_is_healed():
    a, b = Trainer(), Trainer()
    a.poisoned = b.poisoned = set(range(BATCH.n_samples))
    before = a.parameters()
    results = together(a, b)
    assert all(r.numeric and not r.committed for r in results)
    assert "not finite" in results[0].cause
    assert a.group.steps_set == b.group.steps_set == []
    assert_equal(a.parameters(), before)


def test_one_bad_sample_costs_neither_work_nor_more_than_one_heal():
    a, b = Trainer(), Trainer()
    a.poisoned = b.poisoned = {3}
    together(a, b, step=4)
    (first,) = [t for t in (a, b) if t.group.steps_set]
    other = a if first is b else b
    heal(first, other)
    results = together(a, b, step=4, healed=(first,))  # the other meets the sample now
    assert all(r.numeric and not r.committed for r in results)
    assert other.group.steps_set == [] and first.steps_done == []
    left = np.flatnonzero(~other.window._window.totals.done)
    assert 3 in left and len(left) <= BATCH.n_samples // SYNC_STEPS
    a.poisoned = b.poisoned = set()
    assert all(r.committed for r in together(a, b, step=4))


def test_work_that_overflowed_is_given_up_also_when_nobody_else_is_there():
    (a,) = (Trainer(),)
    update = a.update

    def overflow():
        update()
        with torch.no_grad():
            a.model[1].bias[0] = float("inf")

    a.window._inner_update = overflow
    assert together(a)[0].numeric
    a.window._inner_update = update
    assert together(a)[0].committed
    assert all(torch.isfinite(p).all() for p in a.parameters().values())


def test_a_skipped_inner_step_loses_no_sample():
    (a,) = (Trainer(),)
    a.poisoned = {3}
    (refused,) = together(a)
    assert refused.numeric and len(a.steps_done) == SYNC_STEPS - 1
    a.poisoned = set()
    (result,) = together(a)
    assert result.committed and len(a.steps_done) == 1
    assert result.outcome.stats[0] == BATCH.arrays["loss_mask"].sum()


def test_parameters_that_overflow_in_an_inner_step_never_reach_the_others():
    a, b = Trainer(), Trainer()
    update = b.update

    def overflow():
        update()
        with torch.no_grad():
            b.model[1].bias[0] = float("inf")

    b.window._inner_update = overflow
    results = together(a, b)
    assert all(r.numeric and not r.committed for r in results)
    assert all(
        torch.isfinite(p).all() for p in (*a.parameters().values(), *b.parameters().values())
    )


def test_a_base_that_differs_shows_in_the_replicated_tensors():
    a, b = (Trainer("diloco", outer_momentum=0.5) for _ in range(2))
    assert all(r.committed for r in together(a, b))  # unlike inner optimizers do not matter
    with torch.no_grad():
        b.model[1].bias[0] += 1e-6
    ours, theirs = a.loop.learner.window.base(), b.loop.learner.window.base()
    assert [name for name in ours if not ours[name].equal(theirs[name])] == ["1.bias"]


def test_an_inner_step_whose_tokens_are_all_masked_is_done_without_a_step():
    (a,) = (Trainer(),)
    masked = copy.deepcopy(BATCH)
    masked.arrays["weights"][:] = 0
    (result,) = together(a, batch=masked)
    assert result.committed and a.steps_done == [] and result.outcome.loss == 0.0


def test_inner_gradients_are_means_over_the_inner_step():
    """As long as a step of sync mode, whatever part of the window they hold."""
    (a,) = (Trainer(),)
    weights = np.zeros(SYNC_STEPS)

    def counting(rows):
        weights[len(a.steps_done)] += float(rows.labels_BAC[..., 1].sum())
        return Trainer.forward_backward(a, rows)

    a.forward_backward = counting
    together(a)
    assert weights == pytest.approx(1.0, rel=1e-5)
