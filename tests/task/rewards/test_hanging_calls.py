"""A call that hangs fails like any other. These cases need a quiet machine: on a busy one, a
working call can miss a limit that is short enough for a hang."""

import pytest
import test_failed_calls as failed_calls
from test_failed_calls import limit

pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.light]

bench = failed_calls.bench


async def test_a_passing_hang_leaves_no_trace(bench):
    await failed_calls.test_a_passing_fault_leaves_no_trace(bench, "hang")


async def test_a_lasting_hang_leaves_its_response_unscored(bench):
    await failed_calls.test_a_lasting_fault_leaves_its_response_unscored(bench, "hang")


@pytest.mark.parametrize("penalty", [None, -1])
async def test_one_hanging_response_costs_its_group_nothing_else(bench, penalty):
    await failed_calls.test_one_bad_response_costs_its_group_nothing_else(bench, "hang", penalty)


@pytest.mark.parametrize(
    ("keys", "raised", "late"),
    [
        ("timeout_reward=-3", None, -3),
        ("timeout_reward=lowest error_reward=-1", -1, "lowest"),
        ("error_reward=-1", -1, -1),
    ],
)
async def test_the_timeout_reward_is_for_timeouts_alone(bench, keys, raised, late):
    await bench.load("one", limit("hang"), *(f"--environment.{key}" for key in keys.split()))
    found = await bench.score(1, "0 first raise inf", "0 first hang inf")
    assert found == [1, ("one", raised), ("one", late)]
