"""Nobody waits for a group that has ended, and a paused group keeps its place.

Every timeout is longer than a test waits, so a commit without the lost group proves that none of
them had to expire.
"""

from __future__ import annotations

import signal
import time

import pytest
from trainer_run import TrainerRun, assert_each_step_once, assert_groups_equal

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

KEYS = {
    "layers": 1,
    "fault_tolerance__heartbeat_timeout_ms": 50_000,
    "fault_tolerance__process_group_timeout_ms": 50_000,
    "fault_tolerance__join_timeout_ms": 50_000,
    "recovery__exit_signal_handler": True,
}
SEMI_SYNC = {"fault_tolerance__semi_sync_method": "diloco", "fault_tolerance__sync_steps": 2}
SLOWLY = ("--slow-s", "0.05")


def wait_commits(run, participants):
    seen = len(run.events("commit"))

    def committed():
        last = run.events("commit")[seen:][-2:]
        return [e["data"]["participants"] for e in last] == [participants] * 2

    run.wait_for(committed, f"two commits of {participants} groups", 25)


def fill(run):
    run.start(*(n for g in range(run.groups) if (n := f"trainer-{g}") not in run.processes))
    wait_commits(run, run.groups)


@pytest.fixture(scope="module", params=[{}, SEMI_SYNC], ids=["sync", "semi_sync"])
def shared_run(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("ended") / "run"
    with TrainerRun(path, steps=100_000, groups=2, forked=True, **KEYS, **request.param) as run:
        run.start_all(host_args=SLOWLY)
        yield run
        assert_each_step_once(run)
        assert not run.events("supersede")


@pytest.fixture
def run(shared_run):
    fill(shared_run)
    return shared_run


@pytest.mark.parametrize(("group", "point"), [(0, "quorum"), (1, "allreduce"), (0, "report")])
def test_a_killed_group_is_not_waited_for(run, group, point):
    run.kill_near(group, point)
    wait_commits(run, 1)


def test_a_group_that_leaves_and_then_dies_while_joining_is_not_waited_for(run):
    refused = len(run.events("refuse"))
    run.kill("trainer-1", signal.SIGTERM)
    wait_commits(run, 1)
    assert len(run.events("refuse")) == refused
    for point in ("configure", "transfer"):
        run.order(1, point, act="kill")
        run.start("trainer-1")
        assert run.wait_exit("trainer-1") == [-signal.SIGKILL]
        run.kill("trainer-1")
        wait_commits(run, 1)


def test_a_paused_group_keeps_its_place(run):
    seen = len(run.events("commit"))
    run.order(1, "quorum", act="stop")
    run.wait_for(lambda: not (run.run.path / "order-1.0").exists(), "the group to stop")
    time.sleep(1.5)  # the pause: five times the server's own heartbeat timeout
    run.processes["trainer-1"][0].send_signal(signal.SIGCONT)
    wait_commits(run, 2)
    assert {e["data"]["participants"] for e in run.events("commit")[seen:]} == {2}


def test_a_group_that_the_ledger_stops_hearing_is_not_waited_for_in_a_sum(tmp_path):
    """A stopped process closes no connection and keeps its lease, like one on a failed host."""
    with TrainerRun(tmp_path / "run", steps=100_000, groups=2, forked=True, **KEYS) as run:
        run.start_all(host_args=SLOWLY)
        fill(run)
        run.order(1, "allreduce", act="stop")
        run.wait_for(lambda: run.events("refuse"), "the refusal", 25)
        assert "trainer-1 dropped out during a collective" in run.events("refuse")[0]["cause"]
        run.processes["trainer-1"][0].send_signal(signal.SIGCONT)
        wait_commits(run, 2)
        assert_each_step_once(run)


def test_groups_that_are_not_next_to_the_lost_one_do_not_wait_either(tmp_path):
    """In a ring of four, one group exchanges nothing with the lost one. Then group 0, which
    serves the store, dies in the rendezvous that the loss of another group causes."""
    with TrainerRun(tmp_path / "run", steps=100_000, groups=4, forked=True, **KEYS) as run:
        run.start_all(host_args=SLOWLY)
        fill(run)
        run.kill_near(3, "allreduce")
        wait_commits(run, 3)
        fill(run)
        run.order(0, "configure", act="kill")
        run.kill_near(3, "quorum")
        wait_commits(run, 2)
        assert_each_step_once(run)
        assert_groups_equal(run, (1, 2), at_least=6)
