"""Groups that compute wrong gradients, in the simulation of the real loop.

Its oracle requires all that is published or saved to equal plain training.
"""

import math
import random
from itertools import repeat
from unittest.mock import patch

import pytest
import torch
from simulation.quorums import Group
from simulation.scenario import REWARDS, Scenario
from simulation.virtual_time import current
from simulation.world import World

from torchtitan_rl_ft.base.events.types import Verdict
from torchtitan_rl_ft.trainer.errors import SecondOpinionNeeded, WrongResult
from torchtitan_rl_ft.trainer.guards.plausibility import Scale
from torchtitan_rl_ft.trainer.guards.rerun import NO_PEER
from torchtitan_rl_ft.trainer.step.attempt import Attempt

TRANSIENT, PERSISTENT, UNDECIDED = Verdict.TRANSIENT, Verdict.PERSISTENT, Verdict.UNDECIDED
HUGE = 2.0**32
STREAMED = {"fault_tolerance.num_fragments": 2, "fault_tolerance.should_quantize": True}
WINDOWS = {
    "local_sgd": {"semi_sync": "local_sgd"},
    "streamed": {"semi_sync": "diloco", "keys": STREAMED},
}
MODES = {"sync": {}, "updates": {"updates": 2}, **WINDOWS}
each_mode = pytest.mark.parametrize(
    "mode",
    [
        "sync",
        "local_sgd",
        *(pytest.param(m, marks=pytest.mark.extended) for m in ("updates", "streamed")),
    ],
)
each_error = pytest.mark.parametrize("error", [math.nan, HUGE])


class Job(World):
    """`scales` has the scale of the advantages by step, and `recovery` that section's keys."""

    def __init__(self, groups, mode="sync", scales=(), steps=5, **recovery):
        scenario = Scenario(groups=groups, steps=steps, rewards="own", **MODES[mode])
        scenario.keys = scenario.keys | {f"recovery.{k}": v for k, v in recovery.items()}
        scenario.save_interval, scenario.snapshots = 100, recovery.get("memory_snapshot", True)
        super().__init__(scenario)
        self.scales, self.errors = dict(scales), {}
        if mode == "streamed":  # the oracle knows neither fragments nor quantization
            self.oracle.require = self._check_metrics = lambda *_, **__: None

    def wrong(self, slot, step, errors, where="pass"):
        """Write `errors` into the gradients of the first process that trains this step, one in each
        pass or sum. None leaves one alone, and a function is called with the process."""
        self.errors[where, slot, step] = {"errors": iter(errors)}
        return self

    def _strike(self, where, gradient):
        process = current()
        plan = self.errors.get((where, process.slot, process.step))
        if plan and plan.setdefault("process", process) is process:
            self.faults.last_s, error = self.now, next(plan["errors"], None)
            process.faulty = True
            if callable(error):
                error(process)
            elif error is not None:
                gradient[0] = error

    def run(self):
        accumulate, all_reduce = Attempt.accumulate, Group.all_reduce

        def wrong_pass(attempt, *args):
            result = accumulate(attempt, *args)
            self._strike("pass", attempt.parameters[-1].grad)
            return result

        def wrong_sum(group, tensor):
            wait = all_reduce(group, tensor)
            return lambda: (wait(), tensor.dtype == torch.float64 or self._strike("sum", tensor))

        def all_to_all(group, received, sent):
            rank = [member.process for member in group.model.round.members].index(current())
            parts = sent.new_zeros(len(sent), *sent.shape, dtype=torch.float32)
            parts[rank] = sent
            wait = all_reduce(group, parts)
            return lambda: (wait(), received.copy_(parts[:, rank]))

        with (
            patch.object(Group, "all_to_all", all_to_all),
            patch.object(Attempt, "accumulate", wrong_pass),
            patch.object(Group, "all_reduce", wrong_sum),
            patch.dict(REWARDS, own=lambda step: self.scales.get(step, 1.0)),
        ):
            return super().run()

    def verdicts(self):
        found = (e for e in self.of_kind("fault") if e.get("phase") == "wrong_share")
        return [(e["verdict"], *(int(part[-1]) for part in e["parts"])) for e in found]

    def exits(self, error=WrongResult):
        return sorted(p.slot for p in self.processes if isinstance(p.end, error))

    def restarts(self):
        return len(self.exits(SecondOpinionNeeded))

    def refusals(self, slot=0):
        return [e["cause"] for e in self.of_kind("refuse") if e["who"].startswith(f"{slot}-")]


def times(factor):
    return lambda process: [p.grad.mul_(factor) for p in process.model.model.parameters()]


def kill_peers(process):
    for peer in process.world.living():
        if peer is not process:
            peer.kill()


# A wrong group among several ----------------------------------------------------------------


@each_mode
@each_error
@pytest.mark.parametrize(("count", "wrong", "step"), [(1, 0, 1), (2, 0, 2), (2, 1, 1), (4, 2, 2)])
def test_an_error_that_happens_once_is_named_and_discarded(mode, error, count, wrong, step):
    errors = [None, error] if mode == "updates" else [error]
    job = Job(count, mode, steps=4).wrong(wrong, step, errors).run()
    assert job.verdicts() == [(TRANSIENT, wrong)] and len(job.processes) == count


@each_mode
@pytest.mark.parametrize("error", [math.nan, HUGE, 1e30])  # the last one's square overflows
@pytest.mark.parametrize(("count", "wrong", "step"), [(2, 0, 1), (2, 1, 2), (3, 0, 2)])
def test_a_group_that_stays_wrong_exits(mode, error, count, wrong, step):
    job = Job(count, mode, steps=4).wrong(wrong, step, repeat(error)).run()
    assert job.verdicts() == [(PERSISTENT, wrong)] and job.exits() == [wrong]
    assert sum("gradient" in cause for cause in job.refusals(wrong)) == 2


@each_error
def test_two_wrong_groups_do_not_outvote_a_healthy_one(error):
    assert Job(3).wrong(0, 2, repeat(error)).wrong(2, 2, repeat(error)).run().exits() == [0, 2]


@pytest.mark.parametrize("step", [1, 2, 3])
def test_steps_without_a_gradient_raise_no_suspicion_and_hide_no_error(step):
    assert not Job(2, scales={step: 0.0, step + 1: 1e-7}).run().refusals()
    assert Job(2, scales={1: 0.0, 2: 0.0}).wrong(1, step, repeat(HUGE)).run().exits() == [1]


@each_mode
def test_the_third_transient_error_is_persistent_whatever_has_restarted(mode):
    job = Job(2, mode)
    job.scenario.min_groups = job.config.fault_tolerance.min_replica_size = 2
    job.faults.plan("kill", slot=1, step=2, at="next")
    job.faults.plan("kill rollout", slot=0, step=3, at="next")
    job.wrong(1, 1, [HUGE]).wrong(1, 2, [HUGE]).wrong(1, 3, [HUGE]).run()
    assert job.verdicts() == [(TRANSIENT, 1), (TRANSIENT, 1), (PERSISTENT, 1)]
    assert job.exits() == [1]


def test_errors_within_one_step_add_up():
    job = Job(1).wrong(0, 2, [1e6, 1e9, 1e12, 1e15]).run()
    assert job.verdicts() == [(TRANSIENT, 0), (TRANSIENT, 0), (PERSISTENT, 0)]


def test_corrupt_weights_convict_their_group():
    def corrupt(process):
        process.model.model[0].weight.data[:, 0] = math.inf
        times(math.nan)(process)

    job = Job(2, check_replica_state=False).wrong(0, 2, [corrupt]).run()
    assert job.verdicts() == [(PERSISTENT, 0)]


def test_a_group_that_missed_the_first_table_gets_the_same_verdict():
    def forget(process):
        process.loop.guards.rerun.case.tables = 0
        process.loop.guards.rerun.case.disputes.clear()

    job = Job(2).wrong(1, 2, repeat(HUGE)).wrong(0, 2, [None, forget]).run()
    assert job.verdicts() == [(PERSISTENT, 1)] and job.exits() == [1]


def test_two_plausible_results_convict_neither_group():
    job = Job(2, rerun_mode="validate_results").wrong(0, 2, []).wrong(1, 2, repeat(0.5)).run()
    assert job.verdicts() == [(UNDECIDED, 0, 1)]


@each_mode
@pytest.mark.parametrize("factor", [1e-3, 1e3])
@pytest.mark.parametrize(("count", "verdict"), [(2, (UNDECIDED, 0, 1)), (3, (PERSISTENT, 1))])
def test_only_a_majority_decides_between_implausible_results(mode, factor, count, verdict):
    job = Job(count, mode, {2: 1e7}).wrong(0, 2, []).wrong(1, 2, repeat(times(factor))).run()
    assert job.verdicts() == [verdict]


def test_a_peer_that_errs_once_while_it_checks_a_spike_costs_no_restart():
    job = Job(2, scales={2: 1e7}).wrong(1, 2, [None, times(1e-3)]).run()
    assert job.verdicts() == [(TRANSIENT, 1)] and not job.exits()


@pytest.mark.parametrize("mode", ["sync", "local_sgd"])
@each_error
@pytest.mark.parametrize(
    ("wrong", "count", "verdict"),
    [([0], 1, TRANSIENT), ([1], 99, PERSISTENT), ([0, 1], 1, UNDECIDED), ([0, 1], 99, UNDECIDED)],
)
def test_a_wrong_sum_of_right_shares(mode, error, wrong, count, verdict):
    job = Job(2, mode)
    for slot in wrong:
        job.wrong(slot, 2, [error] * count, where="sum")
    assert job.run().verdicts() == [(verdict, *wrong)] and job.exits() == wrong * (count > 1)


@pytest.mark.parametrize("mode", WINDOWS)
def test_an_inner_update_that_moves_a_weight_too_far_reaches_no_other_group(mode):
    job = Job(2, mode)
    for step in (1, 2, 3):
        job.wrong(1, step, [lambda process: process.model.model[1].bias.data.add_(1e4)])
    assert job.run().verdicts() == [(TRANSIENT, 1), (TRANSIENT, 1), (PERSISTENT, 1)]
    assert job.served.weights.abs().max() < 10


# A lone group -------------------------------------------------------------------------------


@each_mode
@pytest.mark.parametrize("error", [math.nan, times(1e4)], ids=["nan", "factor"])
@pytest.mark.parametrize("snapshot", [True, False])
def test_a_lone_wrong_group_restarts_before_it_commits_and_loses_no_step(mode, error, snapshot):
    job = Job(1, mode, memory_snapshot=snapshot).wrong(0, 3, repeat(error)).run()
    assert job.verdicts() == [(TRANSIENT, 0)] and job.restarts() == 1 and not job.rewinds


@each_mode
@pytest.mark.parametrize(
    ("scales", "restarts"),
    [
        ({2: 100}, 0),
        (dict.fromkeys(range(2, 9), 1e7), 1),
        (dict.fromkeys(range(2, 9, 2), 1e7), 2),
        ({n: 1e3 * 30.0**n for n in range(2, 9)}, 1),
    ],
    ids=["spike", "jump", "every other step", "divergence"],
)
def test_a_lone_healthy_group_rarely_restarts(mode, scales, restarts):
    job = Job(1, mode, scales, steps=8).run()
    assert not job.verdicts() and job.restarts() == restarts
    assert any("unusually large" in e["cause"] for e in job.of_kind("warn"))


@each_mode
def test_a_jump_hides_no_gross_error_of_a_lone_group(mode):
    job = Job(1, mode, {2: 1e6, 3: 1e6}).wrong(0, 2, repeat(1e12)).wrong(0, 3, repeat(1e12)).run()
    assert job.verdicts() == [(TRANSIENT, 0)] * 2


@pytest.mark.parametrize("keys", [{"role_max_restarts": 0}, {"save_optimizer": False}])
def test_a_group_without_a_successor_continues(keys):
    assert not Job(1, scales={2: 1e7}, **keys).run().restarts()


@each_mode
@each_error
@pytest.mark.parametrize(("patience_s", "verdict"), [(300, PERSISTENT), (0, TRANSIENT)])
def test_a_suspect_that_loses_its_peer_waits_for_it_or_restarts(mode, error, patience_s, verdict):
    job = Job(2, mode, below_minimum_timeout_s=patience_s)
    start = job._start
    job._start = lambda *args: job.after(job.faults.lasts(100 * (job.now > 1)), start, *args)

    def err_and_kill(process):
        process.model.model[1].bias.grad[0] = error
        kill_peers(process)

    job.wrong(1, 2, [error, err_and_kill, *[error] * 999]).run()
    assert job.verdicts() == [(verdict, 1)] and not job.rewinds
    assert any(NO_PEER in cause for cause in job.refusals(1)) == bool(patience_s)


@each_mode
@pytest.mark.parametrize("patience_s", [0, 300])
def test_a_healthy_group_whose_peer_dies_in_a_dispute_is_not_blamed(mode, patience_s):
    job = Job(2, mode, {2: 1e7}, below_minimum_timeout_s=patience_s)
    assert not job.wrong(1, 2, [None, kill_peers]).run().verdicts() and job.restarts() <= 1


# Odd but healthy ----------------------------------------------------------------------------


@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize("mode", ["sync", "updates"])
def test_a_pass_that_is_given_up_is_no_wrong_share(groups, mode):
    def recall(process):
        process.model.batcher.full_samples, answers = 1, iter([True])
        process.loop.attempt.is_recalled = lambda: process.step == 2 and next(answers, False)

    job = Job(groups, mode).wrong(0, 1, [recall]).run()
    assert "ready to take its share" in job.refusals()[0] and not job.verdicts()


@each_mode
@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("spike", [500.0, HUGE])
def test_a_large_gradient_counts_if_all_agree_and_hides_no_later_error(mode, count, spike):
    job = Job(count, mode, {2: spike}).wrong(0, 3, [500.0]).run()
    assert job.verdicts() == [(TRANSIENT, 0)] and job.of_kind("fault")[0]["step"] == 3
    assert job.metrics[1]["rerun/suspicions"] and job.restarts() == ((count, spike) == (1, HUGE))


@each_mode
@pytest.mark.parametrize("count", [1, 2, 4])
def test_batches_that_give_nan_everywhere_convict_nobody(mode, count):
    job = Job(count, mode)
    job.faults.plan("poisoned batch", step=2, times=3)
    assert not job.run().verdicts() and job.restarts() == 2 * (count == 1)


def test_a_factor_of_zero_computes_no_finite_share_again():
    job = Job(2, scales={2: HUGE}, suspect_gradient_factor=0).wrong(1, 3, [math.nan]).run()
    assert [line["rerun/suspicions"] for line in job.metrics] == [0, 0, 1, 0, 0]


@pytest.mark.parametrize("level", [1e-2, 1.0, 1e7])
def test_noisy_and_sparse_gradients_are_rarely_suspected(level):
    rng, scale, suspected = random.Random(0), Scale(20.0), 0
    for _ in range(2000):
        norms = [level * rng.lognormvariate(0, 0.7) * (rng.random() < 0.3) for _ in range(2)]
        suspected += max(norms) >= scale.limit(norms)
        scale.learn(norms)
    assert suspected <= 10 and scale.limit() < 300 * level
