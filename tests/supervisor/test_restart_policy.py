"""The restart policy that all supervised processes share."""

import asyncio

import pytest
from restart_cases import LIMITS, failed_at

from torchtitan_rl_ft.supervisor.restarts import Minimum, RestartPolicy


def test_pauses_grow_to_a_ceiling_and_stay_there_until_recovery():
    policy, now_s, retries = RestartPolicy(LIMITS), 0.0, []
    for _ in range(12):
        retries.append(policy.failed(now_s))
        now_s += retries[-1].delay_s
    assert [r.delay_s for r in retries] == [0, 1, 2, 30, 60, 120, *[240] * 6]
    assert [r.parked for r in retries] == [False] * 3 + [True] * 9


def test_a_completed_step_resets_the_pause_but_not_the_budget():
    policy = failed_at([0])
    policy.worked()
    assert [policy.failed(now_s).delay_s for now_s in (1, 2)] == [0, 1]
    policy.worked()
    assert policy.failed(3).parked


def test_a_short_recovery_keeps_the_pause_and_a_quiet_window_resets_it():
    policy = failed_at([0, 1, 2, 3])
    assert policy.recovered() and not policy.parked
    assert policy.failed(50).delay_s == 60
    policy.recovered()
    assert [policy.failed(1000 + n).delay_s for n in range(4)] == [0, 1, 2, 30]


@pytest.fixture
async def waiting():
    """Makes a policy wait for its retry."""
    tasks = []

    async def wait(policy, retry):
        tasks.append(asyncio.create_task(policy.pause(retry)))
        await asyncio.sleep(0)

    yield wait
    for task in tasks:
        task.cancel()


async def test_only_time_below_the_minimum_counts(waiting):
    healthy, broken = failed_at([]), failed_at([0, 1, 2])
    await waiting(broken, broken.failed(3))
    one, two = Minimum(1, 300), Minimum(2, 300)
    assert [one.expired([healthy, broken], t) for t in (10, 9999)] == [False, False]
    assert [two.expired([healthy, broken], t) for t in (10, 309, 310)] == [False, False, True]


async def test_a_running_retry_may_finish_but_does_not_reset_the_clock(waiting):
    broken, minimum = failed_at([0, 1, 2, 3]), Minimum(1, 300)
    assert not minimum.expired([broken], 10) and not minimum.expired([broken], 400)
    await waiting(broken, broken.failed(401))
    assert minimum.expired([broken], 401)


async def test_retries_that_take_turns_do_not_postpone_the_end(waiting):
    first, second = both = [failed_at([0, 1, 2, 3]) for _ in range(2)]
    minimum = Minimum(1, 300)
    await waiting(first, first.failed(4))
    assert not minimum.expired(both, 10) and not minimum.expired(both, 400)
    first.retry_now()
    await waiting(second, second.failed(401))
    assert minimum.expired(both, 401)


async def test_a_process_that_is_never_retried_is_not_waited_for(waiting):
    broken = failed_at([])
    await waiting(broken, broken.give_up("wrong configuration"))
    assert Minimum(1, 300).expired([broken], 0)
