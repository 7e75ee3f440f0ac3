"""Once faults stop, every history finishes, with each prompt trained once or dropped for a reason.

`History(seed).run()` repeats a failure. Set HISTORIES for a longer search.
"""

import os
from collections import Counter

import pytest
from rollout_histories import FAULTS, Hang, History

from torchtitan_rl_ft.rollout import schedule

SEEDS = range(int(os.environ.get("HISTORIES", "300")))


@pytest.fixture(scope="module")
def histories():
    return [History(seed).run() for seed in SEEDS]


def test_the_histories_finish_and_meet_every_fault_and_decision(histories):
    decisions = "suspend", "resume", "start_over", "reissue", "shorten"
    expected = {*FAULTS, *(f"plan.{name}" for name in decisions), "waived start_fraction"}
    assert {name for history in histories for name in history.seen} >= expected


def test_only_changed_keys_make_a_group_run_twice(histories):
    for history in histories:
        if history.seen.keys().isdisjoint({"resume", "unseal"}):
            assert history.seen.keys().isdisjoint({"plan.reissue", "plan.start_over"}), history.seed


def test_faults_change_no_batch_in_sync_mode(histories):
    same = [h for h in histories if h.seen.keys().isdisjoint({"resume", "unseal", "failure"})]
    same = [history for history in same if history.rules.mode == "sync"]
    assert any(history.seen["plan.suspend"] for history in same)
    for history in same:
        assert history.batches == History(history.seed, faults=False).run().batches, history.seed


def rules_of_0_2_0(state):
    """How that release scheduled episodes. One limit held for new and suspended groups alike, and
    a batch waited for the oldest groups whether they ran or not."""
    rules, planned, policy_step = state.rules, state.planned, state.policy_step
    if policy_step is None or planned >= rules.total_steps:
        return schedule.decide(state)
    plan = schedule.Plan(evaluate=state.evaluation_due and policy_step == planned, reissue={})
    plan.suspend = [g for g, step in state.running.items() if step > policy_step]

    groups = {**state.accepted, **state.running, **state.suspended}
    for g, step in state.finished.items():
        fits = schedule.has_room(rules, Counter(groups.values()), step, planned)
        (groups if fits else plan.reissue)[g] = step
    choice = schedule.choose(rules, [schedule.Waiting(*g) for g in groups.items()], planned)
    plan.reissue |= {g: groups[g] for g in choice.too_old if g in state.accepted}
    if set(choice.seal) <= set(state.accepted) and not (state.evaluation_due or state.dumps_full):
        plan.seal = choice.seal

    limit = schedule.wanted(rules, policy_step, planned) - len(state.accepted) - len(state.finished)
    if rules.mode == "sync" and state.evaluation_due:
        limit = 0
    unfinished = len(state.running) + len(state.suspended) + state.unstarted
    plan.draw = 0 if state.out_of_prompts else max(0, limit - unfinished)
    free = max(0, min(limit, state.max_running) - len(state.running))
    plan.resume = [g for g, step in state.suspended.items() if step <= policy_step][:free]
    if len(plan.resume) == len(state.suspended):
        plan.start = min(free - len(plan.resume), state.unstarted + plan.draw)
    idle = not (unfinished or state.finished or plan.reissue or choice.seal)
    plan.shorten = state.out_of_prompts and idle and policy_step == planned
    return plan


@pytest.mark.parametrize(
    ("fault", "hang"),
    [
        ("rewind", "the evaluation waits for a worker"),
        ("resume", "a full batch waits for a suspended group"),
    ],
)
def test_the_same_seeds_find_the_hangs_of_the_earlier_rules(fault, hang):
    def hangs(history):
        try:
            history.run()
        except AssertionError as e:
            return isinstance(e, Hang) and hang in str(e)
        return False

    histories = (History(seed, rules_of_0_2_0) for seed in SEEDS)
    assert any(hangs(h) for h in histories if h.environment and fault in h.faults)
