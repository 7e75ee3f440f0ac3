"""Real trainers whose steps outlast the join timeout. A fault costs only its own group a step."""

import signal

import pytest
from joiner_runs import go_on
from stretching import stretch
from trainer_run import TrainerRun, assert_each_step_once

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]

STEP_S = 1.3  # the join timeout is 1 s
WINDOWS = {"fault_tolerance__semi_sync_method": "diloco", "fault_tolerance__sync_steps": 2}
STREAMED = WINDOWS | {"fault_tolerance__num_fragments": 2}
MODES = {  # batches sealed ahead, passes in a step, keys
    "async": (4, 1, {}),
    "updates": (1, 2, {"rl__updates_per_batch": 2}),
    "two_ranks": (4, 1, {"ranks": 2}),
    "streamed": (4, 2, STREAMED),
}
CASES = [
    (3, "two_ranks"),
    (3, "streamed"),
    (4, "updates"),
    (6, "async"),
]


def assert_whole_within_two_steps(run):
    """Call it when all groups are ready. One step may be in progress."""
    last = len(run.events("commit")) + 3
    run.wait_for(lambda: len(run.events("commit")) >= last, "three steps")
    whole = run.events("commit")[last - 2 : last]
    assert [e["data"]["participants"] for e in whole] == [run.groups] * 2
    assert not [e for e in run.events("heal") if e["mono_s"] > whole[0]["mono_s"]]
    run.wait_for(lambda: all(last in run.probe(g) for g in range(run.groups)), "their states")
    assert len({run.probe(g)[last]["parameters"] for g in range(run.groups)}) == 1


def start(run, *groups):
    """Returns once they are ready."""
    names, since = {f"trainer-{group}" for group in groups}, len(run.events("phase"))

    def ready():
        return {e["name"] for e in run.events("phase")[since:] if e["phase"] == "waiting_for_batch"}

    run.start(*names)
    run.wait_for(lambda: names <= ready(), f"{names} to be ready")


@pytest.mark.parametrize(("groups", "mode"), CASES)
def test_all_groups_train_again_after_a_pause_and_a_kill(tmp_path, groups, mode):
    ahead, passes, keys = MODES[mode]
    keys = keys | {"training__local_batch_size": 64, "rl__groups_per_step": 24}
    with TrainerRun(tmp_path / "run", steps=1000, groups=groups, forked=True, **keys) as run:
        stretch(run.run.path, compute=STEP_S / passes)
        run.start("host", "lighthouse", host_args=("--ahead", str(ahead), "--groups", "12"))
        start(run, *range(groups))
        go_on(run, groups, steps=1)

        # It has been given its batch, so it will wait in the lighthouse through the others' step.
        heals, quorums = len(run.events("heal")), len(run.events("quorum"))
        run.order(1, "quorum", act="stop")
        run.wait_for(
            lambda: any(e["data"]["participants"] < groups for e in run.events("quorum")[quorums:]),
            "a quorum without the paused group",
        )
        run.processes["trainer-1"][0].send_signal(signal.SIGCONT)
        assert_whole_within_two_steps(run)

        run.kill_at(0, "forward_backward")
        start(run, 0)
        assert_whole_within_two_steps(run)
        assert [e["name"] for e in run.events("heal")[heals:]] == ["trainer-1", "trainer-0"]
        assert_each_step_once(run)


def test_a_group_that_finishes_later_than_its_peers_misses_no_step(tmp_path):
    """Neither after a commit, nor when the others' sum fails while it still computes."""
    keys = {"training__local_batch_size": 64, "fault_tolerance__join_timeout_ms": 500}
    with TrainerRun(tmp_path / "run", steps=1000, groups=4, forked=True, **keys) as run:
        run.start_all()
        go_on(run, 4, steps=1)
        heals = len(run.events("heal"))
        stretch(run.run.path, compute=3)
        stretch(run.run.path, "2.0", compute=1.5)
        step = len(run.metrics()) + 3
        run.order(2, "optimizer", act="sleep", sleep_s=1.5, step=step)
        run.kill_at(3, "reduce", step=step + 1)
        run.wait_step(step + 1)
        assert [m["participants"] for m in run.metrics()[step - 1 : step + 1]] == [4, 3]
        assert len(run.events("heal")) == heals
