"""Attempts at windows on real tensors: groups are threads, and their sums are made by hand."""

import contextlib
import copy
import threading
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from run_host import made_up_batch
from torchtitan.components.optimizer import (
    LRSchedulersContainer,
    OptimizersContainer,
    default_adamw,
)

from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.events.log import EventList
from torchtitan_rl_ft.journal.records import digest
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.numeric import NumericGuards
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.replica.group import Heal, Quorum, ReplicaGroup
from torchtitan_rl_ft.trainer.replica.live_state import LiveState
from torchtitan_rl_ft.trainer.replica.shards import DataParallel
from torchtitan_rl_ft.trainer.semi_sync.outer_optimizer import outer_optimizer
from torchtitan_rl_ft.trainer.semi_sync.window_work import WindowWork
from torchtitan_rl_ft.trainer.semi_sync.windows import WindowAttempt
from torchtitan_rl_ft.trainer.step.attempt import Attempt
from torchtitan_rl_ft.version import Version

VOCAB = 16
SYNC_STEPS = 4
BATCH = made_up_batch(1, 0, list(range(8)))
WAIT_S = 20


class Killed(Exception):
    """The process of a group ends here."""


class Meeting:
    """The process group over replica groups of one quorum. Who is killed breaks it for all."""

    def __init__(self, size):
        self.parts = [None] * size
        self.barrier = threading.Barrier(size)

    def gather(self, rank, tensor):
        self.parts[rank] = tensor.clone()
        self.barrier.wait(WAIT_S)
        parts = torch.stack(self.parts)
        # A peer can leave and be killed before this thread wakes. The sum is complete by then.
        with contextlib.suppress(threading.BrokenBarrierError):
            self.barrier.wait(WAIT_S)
        return parts


class FakeGroup:
    """torchft's manager as `ReplicaGroup` shows it: a failed sum refuses the commit."""

    def __init__(self, config):
        self.config = config
        self.meeting = self.rank = self.error = None
        self.steps_set = []

    def around_sum(self, quorum, last):
        return contextlib.nullcontext()

    def join(self, meeting, rank):
        self.meeting, self.rank, self.error = meeting, rank, None

    def all_reduce(self, tensor):
        return self.collective(tensor, lambda parts: tensor.copy_(parts.sum(0)))

    def all_to_all(self, received, sent):
        return self.collective(sent, lambda parts: received.copy_(parts[:, self.rank]))

    def collective(self, sent, deliver):
        """The result arrives only in the wait."""
        if self.error is None:
            try:
                parts = self.meeting.gather(self.rank, sent)
                return lambda: deliver(parts)
            except threading.BrokenBarrierError as e:
                self.error = e
        return lambda: None

    def errored(self):
        return self.error

    def report_error(self, error):
        self.error = error

    def should_commit(self, local):
        return local and self.error is None

    def set_step(self, step):
        self.steps_set.append(step)


class Progress:
    def progress(self):
        return {}

    def load_progress(self, progress):
        pass


class Trainer:
    """A group of one rank with a model of bigrams."""

    def __init__(self, method="local_sgd", hash_interval=0, **outer):
        torch.manual_seed(5)
        self.model = torch.nn.Sequential(
            torch.nn.Embedding(VOCAB, 8), torch.nn.Linear(8, VOCAB)
        ).float()
        self.optimizers = OptimizersContainer.Config(
            param_groups=default_adamw(lr=0.02).param_groups, implementation="for-loop"
        ).build(model_parts=[self.model])
        schedulers = LRSchedulersContainer.Config(warmup_steps=1).build(
            optimizers=self.optimizers, training_steps=20
        )
        config = ReplicaGroup.Config(sync_steps=SYNC_STEPS, **outer)
        self.loss, self.group = PolicyLoss(PolicyLoss.Config()), FakeGroup(config)
        self.events = EventList()
        self.outer = outer_optimizer([self.model], method, config)
        self.state = LiveState(
            [self.model], self.optimizers, schedulers, Progress(), outer=self.outer.tensors
        )
        self.poisoned, self.kill_at, self.steps_done = set(), None, []
        recovery, dp = RecoverySection(replica_hash_interval=hash_interval), DataParallel()
        self.attempt = Attempt(
            model=self,
            parameters=list(self.model.parameters()),
            loss=self.loss,
            batcher=MicroBatcher(rows=4, seq_len=32),
            group=self.group,
            dp=dp,
            guards=NumericGuards(
                recovery, dp, [self.model], lambda: self.window.replicated_tensors(), self.events
            ),
            phases=SimpleNamespace(enter=lambda phase: None),
        )
        self.window = WindowAttempt(
            self.attempt,
            link=GroupLink(),
            outer=self.outer,
            inner_update=self.update,
            optimizer_tensors=self.state.optimizer_tensors,
        )

    def seed_step(self, inner_step=0):
        pass

    def discard(self):
        self.optimizers.zero_grad()

    def clip_grad_norm(self, max_norm=None):
        return torch.nn.utils.clip_grad_norm_(self.model.parameters(), max_norm or 1.0)

    def forward_backward(self, rows):
        logits = self.model(rows.input_BS)[:, rows.predictors_A]
        loss, _ = self.loss(logits, rows.labels_BAC)
        if self.poisoned & set(rows.samples.tolist()):
            loss = loss * float("nan")
        loss.backward()
        return loss

    def update(self):
        if self.kill_at is not None and len(self.steps_done) + 1 == self.kill_at:
            self.group.meeting.barrier.abort()
            raise Killed
        self.steps_done.append(self.model[0].weight.detach().clone())
        self.optimizers.step()

    def parameters(self):
        return {n: p.detach().clone() for n, p in self.model.named_parameters()}


def work(trainer, quorum, step=0, batch=BATCH):
    version = Version(step, "ab" * 16)
    return trainer.attempt.plan(version, batch, digest(batch.to_bytes()), quorum, nonce=3)


def together(*trainers, step=0, healed=()):
    """One attempt of a quorum of `trainers`; committed ones apply it. Results, in their order."""
    meeting, results = Meeting(len(trainers)), [None] * len(trainers)

    def one(rank, trainer):
        trainer.group.join(meeting, rank)
        trainer.steps_done.clear()
        quorum = Quorum(
            len(trainers), rank, 1, heal=Heal("peer", 0, 0, 0, 0) if trainer in healed else None
        )
        try:
            results[rank] = trainer.window.run(work(trainer, quorum, step))
        except Killed:
            return
        if results[rank].committed:
            trainer.window.outer_step()

    threads = [threading.Thread(target=one, args=pair) for pair in enumerate(trainers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_S)
    return results


def assert_equal(a, b):
    for name, p in a.items():
        torch.testing.assert_close(p, b[name], rtol=0, atol=0)


def heal(joiner, donor):
    joiner.state.load_state_dict(copy.deepcopy(donor.state.state_dict()))
    joiner.window.reset()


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
    meeting = Meeting(2)
    a.group.join(meeting, 0)
    b.group.join(meeting, 1)
    quorum = Quorum(2, 1, 1)
    other = threading.Thread(target=b.window.abstain, args=(BATCH, quorum))
    other.start()
    result = a.window.run(work(a, Quorum(2, 0, 1)))
    other.join(WAIT_S)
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
    results = together(a, b, step=4, healed=(b,))
    assert all(r.committed for r in results)
    assert b.steps_done == [] and len(a.steps_done) > 0
    assert_equal(a.parameters(), b.parameters())
    assert all(torch.isfinite(p).all() for p in a.parameters().values())
    b.poisoned = set()  # in the next window it works again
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


def test_a_base_that_differs_is_found_before_it_is_committed():
    a, b = (Trainer("diloco", hash_interval=1, outer_momentum=0.5) for _ in range(2))
    assert all(r.committed for r in together(a, b))  # unlike inner optimizers do not matter
    with torch.no_grad():
        b.model[1].bias[0] += 1e-6
    results = together(a, b, step=1)
    assert not any(r.committed for r in results)
    assert [d.groups for d in results[0].comparison.differences] == [(1,)]
    assert results[0].comparison.differences[0].name == "1.bias"


def test_an_inner_step_whose_tokens_are_all_masked_is_done_without_a_step():
    (a,) = (Trainer(),)
    masked = copy.deepcopy(BATCH)
    masked.arrays["weights"][:] = 0
    a.group.join(Meeting(1), 0)
    result = a.window.run(work(a, Quorum(1, 0, 1), batch=masked))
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
