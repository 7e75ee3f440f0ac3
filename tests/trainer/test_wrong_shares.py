"""A group that computes wrong gradients, on real tensors. Groups are threads."""

import math
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import pytest
import threaded_groups
import torch
from threaded_groups import BATCH, Meeting, assert_equal, work

from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.events.types import Verdict
from torchtitan_rl_ft.trainer.checkpoint.host_copy import HostCopy
from torchtitan_rl_ft.trainer.errors import WrongResult
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.plausibility import Scale
from torchtitan_rl_ft.trainer.guards.rerun import NO_PEER, Rerun
from torchtitan_rl_ft.trainer.replica.group import Quorum
from torchtitan_rl_ft.trainer.step.updates import Updates

TRANSIENT, PERSISTENT, UNDECIDED = Verdict.TRANSIENT, Verdict.PERSISTENT, Verdict.UNDECIDED
HUGE, ALWAYS = 2.0**32, 1000
WINDOWS = {
    "local_sgd": {},
    "diloco": {"method": "diloco", "should_quantize": True},
    "streamed": {"method": "diloco", "num_fragments": 2, "fragment_sync_delay": 1},
}
MODES = ["sync", "updates", *WINDOWS]


class Group(threaded_groups.Trainer):
    """`errors` are written into the gradients of its next passes; None leaves a pass alone.
    `spikes` are those of samples, in every pass that has them."""

    def __init__(self, number, mode, rerun):
        super().__init__(**WINDOWS.get(mode, {}))
        self.member, self.mode = f"torchtitan_ft_{number:05}:1", mode
        self.errors, self.spikes, self.factor = [], {}, 1.0
        attempt = self.attempt
        attempt.guards.rerun, attempt.one_of_two, attempt.keeps_gradients = rerun, True, True
        attempt.skip_zero_gradient = True
        self._accumulate, attempt.accumulate = attempt.accumulate, self.accumulate
        self.updates = Updates(
            attempt,
            3,
            link=GroupLink(),
            logprobs=lambda rows: torch.zeros(rows.labels_BAC.shape[:2]),
            step_optimizer=self.update,
            host_copy=HostCopy(self.state.tensors),
        )

    def accumulate(self, batch, views, *rest):
        result, gradient = self._accumulate(batch, views, *rest), self.model[1].bias.grad
        for parameter in self.model.parameters():
            parameter.grad *= self.factor
        gradient[1] += sum(value for sample, value in self.spikes.items() if sample in views[0])
        if self.errors and (error := self.errors.pop(0)) is not None:
            gradient[0] = error
        return result

    def train(self, work):
        """One attempt, as the loop runs it. Returns None if the group exits."""
        attempt = self.attempt
        if self.mode == "sync":
            totals = attempt.all_reduce(work, attempt.forward_backward(work))
            result = attempt.vote(attempt.check(work, totals))
            attempt.keep(work, GroupLink())
        else:
            result = (self.window if self.mode in WINDOWS else self.updates).run(work)
        try:
            if result.committed:
                attempt.guards.on_commit(work.step, work.quorum, 0.0, 1.0, result.comparison)
                self.window.outer_step() if self.mode in WINDOWS else self.optimizers.step()
            else:
                attempt.guards.on_refusal(work.step, work.quorum, result.comparison)
        except WrongResult:
            return None
        self.discard()
        return result


class Job:
    def __init__(self, count, mode="sync", steps=1, **keys):
        reruns = [Rerun(RecoverySection(**keys), GroupLink(), groups=count) for _ in range(count)]
        self.groups = [Group(i, mode, rerun) for i, rerun in enumerate(reruns)]
        self.living, self.steps, self.batch = list(self.groups), 0, BATCH
        for _ in range(steps):
            assert self.attempt().committed

    def attempt(self):
        meeting, members = Meeting(len(self.living)), [g.member for g in self.living]

        def one(rank):
            group, quorum = self.living[rank], Quorum(len(members), rank, 1, members)
            group.group.join(meeting, rank)
            return group.train(work(group, quorum, self.steps, self.batch))

        with ThreadPoolExecutor(len(members)) as pool:
            results = list(pool.map(one, range(len(members))))
        self.living = [g for g, result in zip(self.living, results, strict=True) if result]
        results = list(filter(None, results))
        assert len({result.committed for result in results}) <= 1
        self.steps += any(result.committed for result in results)
        return results[0] if results else None

    def step(self):
        """Commit a step without spending a refusal. Returns the number of attempts."""
        for attempts in range(1, 8):
            if (result := self.attempt()) is None or result.committed:
                return attempts
            assert result.comparison.arbitrating, result.cause
        raise AssertionError("the step does not commit")

    def events(self, kind):
        return [e for group in self.groups for e in group.events.events if e["kind"] == kind]

    def verdicts(self):
        return [(e["verdict"], *e["parts"]) for e in self.events("fault")]

    def assert_unharmed(self):
        calm = Job(len(self.groups), self.groups[0].mode, self.steps)
        assert self.living
        for group in self.living:
            assert_equal(group.parameters(), calm.groups[0].parameters())


@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize(("mode", "updates_before"), [("sync", 0), ("updates", 1)])
def test_a_pass_that_is_given_up_is_no_wrong_share(groups, mode, updates_before):
    job = Job(groups, mode)
    first = job.groups[0]
    first.steps_done.clear()
    first.attempt.is_recalled = lambda: len(first.steps_done) == updates_before
    assert "ready to take its share" in job.attempt().cause
    first.attempt.is_recalled = lambda: False
    assert job.step() == 1 and not job.verdicts()
    job.assert_unharmed()


@pytest.mark.extended
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("error", [math.nan, HUGE])
@pytest.mark.parametrize(("count", "wrong", "steps"), [(1, 0, 0), (2, 0, 1), (2, 1, 0), (4, 2, 1)])
def test_an_error_that_happens_once_is_named_and_discarded(mode, error, count, wrong, steps):
    job = Job(count, mode, steps)
    job.groups[wrong].errors = [None, error] if mode == "updates" else [error]
    job.step(), job.step()
    assert job.verdicts() == [(TRANSIENT, f"trainer-{wrong}")] and job.living == job.groups
    if mode not in WINDOWS or error == HUGE:  # a window with a NaN is divided anew
        job.assert_unharmed()


@pytest.mark.extended
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("error", [math.nan, HUGE, 1e30])  # the last one's square overflows
@pytest.mark.parametrize(("count", "wrong", "steps"), [(2, 0, 0), (2, 1, 1), (3, 0, 1)])
def test_a_group_that_stays_wrong_exits(mode, error, count, wrong, steps):
    job = Job(count, mode, steps)
    job.groups[wrong].errors = [error] * ALWAYS
    assert job.step() == 3 and job.step() == 1
    assert job.verdicts() == [(PERSISTENT, f"trainer-{wrong}")]
    assert set(job.groups) - set(job.living) == {job.groups[wrong]}
    if count == 2 and mode not in WINDOWS:
        job.assert_unharmed()


@pytest.mark.extended
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("spike", [500.0, HUGE])
def test_a_large_gradient_counts_if_all_agree_and_hides_no_later_error(mode, count, spike):
    job = Job(count, mode)
    for group in job.groups:
        group.spikes = {3: spike, 30: spike}
    assert job.step() == 2 and not job.verdicts() and job.steps == 2
    assert len(job.events("warn")) == (count == 1)
    for group in job.groups:
        group.spikes = {}
    job.groups[0].errors = [500.0]
    job.step()
    assert job.verdicts() == [(TRANSIENT, "trainer-0")]


@pytest.mark.extended
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("count", [1, 2, 4])
def test_a_batch_that_gives_nan_everywhere_convicts_nobody(mode, count):
    job = Job(count, mode)
    for group in job.groups:
        group.spikes = {3: math.nan}
    *_, result = (job.attempt() for _ in range(count + 2))
    assert result.numeric and not result.comparison.arbitrating
    assert not job.verdicts() and job.living == job.groups


@pytest.mark.parametrize("error", [math.nan, HUGE])
def test_two_wrong_groups_do_not_outvote_a_healthy_one(error):
    job = Job(3)
    job.groups[0].errors, job.groups[2].errors = [error] * ALWAYS, [error] * ALWAYS
    job.step()
    assert job.living == [job.groups[1]]


@pytest.mark.parametrize("steps", [0, 1])
def test_shares_without_a_gradient_raise_no_suspicion_and_hide_no_error(steps):
    advantages = BATCH.arrays["advantages"] * (np.arange(BATCH.n_samples) == 0)
    for wrong in (None, 0, 1):
        job = Job(2, steps=steps)
        job.batch = replace(BATCH, arrays={**BATCH.arrays, "advantages": advantages})
        if wrong is None:
            assert job.step() == 1
        else:
            job.groups[wrong].errors = [HUGE] * ALWAYS
            assert job.step() == 3 and job.living == [job.groups[1 - wrong]]


@pytest.mark.parametrize("mode", MODES)
def test_the_third_transient_error_is_persistent(mode):
    job = Job(2, mode)
    for _ in range(3):
        job.groups[1].errors = [HUGE]
        job.step(), job.step()
    assert [verdict for verdict, _ in job.verdicts()] == [TRANSIENT, TRANSIENT, PERSISTENT]
    assert job.living == job.groups[:1]


def test_corrupt_weights_convict_their_group():
    job = Job(2)
    job.groups[0].model[0].weight.data[:, 0] = math.inf
    job.step()
    assert job.verdicts() == [(PERSISTENT, "trainer-0")]
    job.assert_unharmed()


@pytest.mark.parametrize("mode", ["sync", "streamed"])
@pytest.mark.parametrize("error", [math.nan, HUGE])
def test_a_suspect_that_loses_its_peer_waits_for_it(mode, error):
    job = Job(2, mode)
    job.groups[1].errors = [error] * ALWAYS
    job.attempt()
    del job.living[0]
    *_, result = (job.attempt() for _ in range(4))
    assert result.cause == NO_PEER and result.comparison.ruling.pause_s and job.steps == 1
    job.living = list(job.groups)
    job.step()
    assert job.verdicts() == [(PERSISTENT, "trainer-1")]


@pytest.mark.parametrize(("spike", "patience_s"), [(HUGE, 0), (50.0, 300)])
def test_a_survivor_waits_neither_forever_nor_for_a_mere_spike(spike, patience_s):
    job = Job(2, below_minimum_timeout_s=patience_s)
    del job.living[0]
    job.groups[1].spikes = {3: spike}
    assert job.step() == 2 and job.events("warn") and not job.verdicts()


@pytest.mark.parametrize("mode", ["sync", "diloco"])
def test_a_single_group_stops_at_its_third_absurd_batch(mode):
    job = Job(1, mode)
    job.groups[0].errors = [HUGE] * ALWAYS
    job.step(), job.step(), job.step()
    assert job.verdicts() == [(UNDECIDED, "trainer-0")] and job.steps == 3 and not job.living


def test_a_group_that_missed_the_first_table_gets_the_same_verdict():
    job = Job(2)
    job.groups[1].errors = [HUGE] * ALWAYS
    job.attempt()
    job.groups[0].attempt.guards.rerun.case.key = None
    job.step()
    assert job.verdicts() == [(PERSISTENT, "trainer-1")]
    job.assert_unharmed()


def test_two_plausible_results_convict_neither_group():
    job = Job(2, rerun_mode="validate_results")
    job.groups[1].errors = [0.5] * ALWAYS
    assert job.step() == 2 and job.verdicts() == [(UNDECIDED, "trainer-0", "trainer-1")]


@pytest.mark.parametrize("factor", [0.05, 15.0])
@pytest.mark.parametrize(
    ("count", "verdict"),
    [(2, (UNDECIDED, "trainer-0", "trainer-1")), (3, (PERSISTENT, "trainer-1"))],
)
def test_a_share_that_is_plausible_but_always_lopsided_is_computed_again(factor, count, verdict):
    job = Job(count, steps=0)
    job.groups[1].factor = factor
    assert [job.step() > 1 for _ in range(8)] == [False] * 7 + [True]
    assert job.verdicts() == [verdict]


@pytest.mark.parametrize(
    ("factors", "verdict"),
    [
        ((15, 1), (PERSISTENT, "trainer-0")),
        ((1, 15), (PERSISTENT, "trainer-1")),
        ((0.1, 1), (PERSISTENT, "trainer-0")),
        ((1, 0.1), (PERSISTENT, "trainer-1")),
        ((4, 0.25), (UNDECIDED, "trainer-0", "trainer-1")),
    ],
)
def test_of_a_pair_that_disagrees_the_one_that_has_changed_is_wrong(factors, verdict):
    job = Job(2, steps=3)
    for group, factor in zip(job.groups, factors, strict=True):
        group.factor = factor
    assert [job.step() > 1 for _ in range(8)] == [False] * 7 + [True]
    assert job.verdicts() == [verdict]


def test_a_share_that_is_rightly_lopsided_is_computed_again_only_once():
    job = Job(2, steps=0)
    for group in job.groups:
        group.spikes = {3: 5.0}
    assert sum(job.step() for _ in range(20)) == 21 and not job.verdicts()


def spoil_sums(group, errors):
    start = group.group.all_reduce

    def all_reduce(tensor):
        wait = start(tensor)
        if tensor.dtype == torch.float64 or not errors:
            return wait
        return lambda: (wait(), tensor[:1].fill_(errors.pop()))

    group.group.all_reduce = all_reduce


@pytest.mark.parametrize("mode", ["sync", "local_sgd"])
@pytest.mark.parametrize("error", [math.nan, HUGE])
@pytest.mark.parametrize(
    ("wrong", "times", "verdict", "left"),
    [
        ([0], 1, TRANSIENT, 2),
        ([1], ALWAYS, PERSISTENT, 1),
        ([0, 1], 1, UNDECIDED, 2),
        ([0, 1], ALWAYS, UNDECIDED, 0),
    ],
)
def test_a_wrong_sum_of_right_shares(mode, error, wrong, times, verdict, left):
    job = Job(2, mode)
    for number in wrong:
        spoil_sums(job.groups[number], [error] * times)
    job.step()
    assert job.verdicts() == [(verdict, *(f"trainer-{number}" for number in wrong))]
    assert len(job.living) == left
    if left == 2:
        job.assert_unharmed()


@pytest.mark.parametrize("mode", WINDOWS)
def test_an_inner_update_that_moves_a_weight_too_far_reaches_no_other_group(mode):
    job = Job(2, mode)
    group = job.groups[1]
    group.window._inner_update = lambda: group.model[0].weight.data[:, 0].fill_(1e6)
    for _ in range(3):
        job.step()
    assert job.verdicts() == [(v, "trainer-1") for v in (TRANSIENT, TRANSIENT, PERSISTENT)]
    assert job.steps == 4 and job.groups[0].model[0].weight.abs().max() < 10


def test_a_factor_of_zero_computes_no_finite_share_again():
    job = Job(2, suspect_gradient_factor=0)
    job.groups[1].errors = [HUGE, math.nan]
    assert (job.step(), job.step()) == (1, 2)


@pytest.mark.parametrize("level", [1e-2, 1.0, 1e7])
def test_noisy_and_sparse_gradients_are_rarely_suspected(level):
    rng, scale, suspected = random.Random(0), Scale(20.0), 0
    for _ in range(2000):
        norms = [level * rng.lognormvariate(0, 0.7) * (rng.random() < 0.3) for _ in range(2)]
        suspected += max(norms) >= scale.limit(norms)
        scale.learn(norms)
    assert suspected <= 10 and scale.limit() < 300 * level
