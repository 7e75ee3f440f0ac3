"""Real trainers with slow steps, and a spare that is promoted in the middle of one."""

import contextlib
import signal

import pytest
from joiner_runs import go_on
from stretching import stretch
from trainer_run import TrainerRun, assert_each_step_once, assert_groups_equal

from torchtitan_rl_ft.trainer.step.attempt import RECALLED

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

PASS_S = 12
KEYS = {
    "layers": 1,
    "training__local_batch_size": 1,
    "fault_tolerance__process_group_timeout_ms": 60_000,
}


@contextlib.contextmanager
def slow_run(path, groups, ranks):
    """Yields during the first step."""
    with TrainerRun(path, steps=1000, groups=groups, ranks=ranks, forked=True, **KEYS) as run:
        (path / "pause-host").touch()
        stretch(path, compute=PASS_S)
        run.start_all(host_args=("--groups", "72"))
        run.start("standby-0")
        run.wait_for(lambda: len(entered(run, "waiting_for_batch", 1)) == groups, "all groups")
        run.wait_for(lambda: run.ready("standby-0"), "the spare")
        (path / "pause-host").unlink()
        yield run
        assert_each_step_once(run)
        for rank in range(ranks):
            assert_groups_equal(run, tuple(range(groups)), at_least=2, rank=rank)


def entered(run, phase, step):
    return {e["name"] for e in run.events("phase") if (e["phase"], e["step"]) == (phase, step)}


def groups_of_three_steps(run):
    stretch(run.run.path, compute=0)
    run.wait_step(4)
    return [row["participants"] for row in run.metrics()[:3]]


def test_a_group_of_two_ranks_that_has_begun_alone_starts_over_with_the_spare(tmp_path):
    with slow_run(tmp_path / "run", groups=2, ranks=2) as run:
        run.kill_at(1, "waiting_for_batch", step=2)
        run.wait_for(lambda: entered(run, "forward_backward", 2), "the pass of the survivor")
        assert run.events("quorum")[-1]["data"]["participants"] == 1
        run.promote("standby-0", "trainer-1")
        run.wait_for(lambda: run.events("heal"), "the heal")
        assert groups_of_three_steps(run) == [2, 2, 2]
        assert [e["cause"] for e in run.events("refuse")] == [RECALLED]


def test_a_spare_sits_out_if_two_survivors_finish_sooner(tmp_path):
    with slow_run(tmp_path / "run", groups=3, ranks=1) as run:
        run.order(0, "reduce", act="sleep", sleep_s=PASS_S / 3, step=2)  # until the spare is ready
        run.kill_at(2, "reduce", step=2)
        run.promote("standby-0", "trainer-2")
        run.wait_for(lambda: len(run.events("refuse")) == 2, "both refusals")
        assert groups_of_three_steps(run) == [3, 2, 3]
        assert len(run.events("heal")) == 1


def test_a_joiner_that_has_loaded_nothing_replays_the_run_if_its_donor_dies(tmp_path):
    with TrainerRun(tmp_path / "run", steps=1000, groups=2, forked=True) as run:
        run.start("host", "lighthouse", "trainer-0", host_args=("--slow-s", "0.05"))
        go_on(run, 1)
        run.order(1, "waiting_for_batch", act="stop")
        run.start("trainer-1")
        run.wait_for(lambda: not (run.run.path / "order-1.0").exists(), "the joiner")
        run.kill("trainer-0")

        def replayed():
            run.processes["trainer-1"][0].send_signal(signal.SIGCONT)
            return 2 in run.probe(1)

        run.wait_for(replayed, "the replay")
        assert not run.events("heal")
        for part in ("parameters", "optimizer", "lr"):
            assert run.probe(1)[2][part] == run.probe(0)[2][part]
