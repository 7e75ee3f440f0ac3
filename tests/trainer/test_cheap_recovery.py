"""Real trainers heal while the others are idle, and compute no sample twice after a loss."""

import pytest
import torch
from joiner_runs import go_on, pair_of_free_ports
from safetensors.torch import load_file
from slow_link import SlowLinkThread
from trainer_run import TrainerRun, assert_each_step_once, assert_groups_equal

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]


@pytest.fixture
def idle(tmp_path):
    """Group 0 has trained alone, and waits for a batch. Its rank 1 is behind the returned link."""
    listening, reached = pair_of_free_ports(4), pair_of_free_ports(4)
    keys = {
        "fault_tolerance__heal_port": listening,
        "fault_tolerance__heal_address": f"127.0.0.1:{reached}",
    }
    with (
        SlowLinkThread(f"http://127.0.0.1:{listening}", reached),
        SlowLinkThread(f"http://127.0.0.1:{listening + 1}", reached + 1) as thread,
        TrainerRun(tmp_path / "run", steps=1000, groups=2, ranks=2, forked=True, **keys) as run,
    ):
        run.start("host", "lighthouse", "trainer-0", host_args=("--ahead", "1"))
        go_on(run, 1)
        (run.run.path / "pause-host").touch()
        run.wait_for(lambda: len(run.metrics()) == len(run.events("seal")), "the last batch")
        yield run, thread.link


def resume(run, participants):
    (run.run.path / "pause-host").unlink()
    go_on(run, participants)
    assert_each_step_once(run)


def start_slow_heal(run, link):
    link.rate_bytes_s = 300_000.0
    run.order(1, "transfer", act="sleep", rank=1, sleep_s=0)
    run.start("trainer-1")
    run.wait_for(lambda: not (run.run.path / "order-1.1").exists(), "the transfer")


def test_a_joiner_heals_before_the_batch_is_sealed(idle):
    run, _ = idle
    run.start("trainer-1")
    run.wait_for(lambda: run.events("heal"), "the heal")
    step = len(run.metrics())
    assert run.events("quorum")[-1]["step"] == step
    resume(run, 2)
    assert [(e["step"], e["data"]["restarted"]) for e in run.events("heal")] == [(step, True)]
    assert run.metrics()[step]["participants"] == 2 and not run.events("refuse")
    for rank in range(2):
        assert_groups_equal(run, (0, 1), at_least=3, rank=rank)


def test_a_batch_waits_for_the_rest_of_a_heal(idle):
    run, link = idle
    start_slow_heal(run, link)
    resume(run, 2)
    (heal,) = run.events("heal")
    assert heal["data"]["quorum_s"] == 0 and not run.events("refuse")
    assert_groups_equal(run, (0, 1), at_least=3, rank=1)


def test_after_a_broken_transfer_to_one_rank_the_quorum_heals(idle):
    run, link = idle
    link.cut_after_bytes = 200_000
    run.start("trainer-1")
    log = run.run.path / "trainer-1.1.log"
    run.wait_for(lambda: log.exists() and "could not fetch" in log.read_text(), "the failure")
    link.cut_after_bytes = 0
    resume(run, 2)
    (heal,) = run.events("heal")
    assert heal["data"]["quorum_s"] > 0
    assert_groups_equal(run, (0, 1), at_least=3, rank=1)


def test_a_joiner_that_dies_in_its_heal_refuses_no_step(idle):
    run, link = idle
    start_slow_heal(run, link)
    run.kill("trainer-1")
    resume(run, 1)
    assert not run.events("refuse")


def test_half_a_state_is_not_trained_on_after_the_donor_dies(idle):
    run, link = idle
    link.cut_after_bytes = 200_000
    start_slow_heal(run, link)
    run.kill("trainer-0")
    run.wait_for(lambda: all(2 in run.probe(1, rank) for rank in range(2)), "the replay")
    for rank in range(2):
        assert run.probe(1, rank)[2]["parameters"] == run.probe(0, rank)[2]["parameters"]


def second_step(path, groups, ranks, kill):
    """Its metrics and its clipped gradients. The last group may be killed in it."""
    keys = {"training__max_norm": 0.01}
    with TrainerRun(path, steps=2, groups=groups, ranks=ranks, forked=True, **keys) as run:
        run.env["PROBE_GRADIENTS"] = "2"
        if kill:
            for rank in range(ranks):
                run.order(groups - 1, "forward_backward", act="kill", rank=rank, step=2)
        run.start_together()
        run.wait_for(lambda: 2 in run.probe(0) and len(run.metrics()) == 2, "step 2")
        return run.metrics()[1], load_file(path / "gradients-0.0-2.safetensors")


@pytest.mark.parametrize(("groups", "ranks"), [(2, 1), (3, 2)])
def test_survivors_compute_only_the_lost_samples(tmp_path, groups, ranks):
    calm, expected = second_step(tmp_path / "calm", groups, ranks, kill=False)
    row, found = second_step(tmp_path / "killed", groups, ranks, kill=True)
    assert (calm["participants"], row["participants"]) == (groups, groups - 1)
    computed = [int(i) for f in tmp_path.glob("killed/samples-*-2") for i in f.read_text().split()]
    assert sorted(computed) == list(range(16))
    torch.testing.assert_close(found, expected, rtol=0, atol=0 if groups == 2 else 1e-8)
    for key in ("loss", "grad_norm", "trained_tokens", "entropy/mean"):
        assert row[key] == pytest.approx(calm[key], rel=1e-5, abs=1e-7)
