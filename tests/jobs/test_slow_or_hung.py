"""Slow work is waited for, and hung work is killed. Supervisor, ledger and trainers are real
(fakes/trainers_job.py), and batches are sealed ahead, as in async mode."""

import contextlib
import json
import sys
import time
from functools import partial

import pytest
from job_run import FAKES, SUPERVISOR, Job
from stretching import stretched

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.liveness.phase_file import records

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]


@contextlib.contextmanager
def job_in(folder):
    (folder / "run").mkdir(parents=True)
    with Job(folder / "run") as job:
        yield job
        assert not job.audit().problems


@pytest.fixture
def job(tmp_path):
    with job_in(tmp_path) as job:
        yield job


def start(job, keys):
    keys = {"training.steps": 100000, "job.dump_folder": job.folder.path, **keys}
    words = [word for key, value in keys.items() for word in (f"--{key}", str(value))]
    job.spawn(SUPERVISOR, sys.executable, str(FAKES / "trainers_job.py"), "--probed", *words)


def train(job, groups, steps=2):
    at = job.step()
    job.wait_for(
        lambda: sum(m["step"] > at and m["participants"] == groups for m in job.metrics()) >= steps,
        f"{steps} steps of {groups} groups",
    )


def slow(job, work, seconds, *ranks):
    return stretched(job.folder.path, *ranks, **{work: seconds})


def outlast(job, phase, seconds):
    def lasted():
        found = (r for r in records(job.folder.phases) if r.phase == phase)
        return any(time.monotonic() - r.since_mono_s > seconds for r in found)

    job.wait_for(lasted, f"{seconds} s of {phase}", 90)


def sleep_in(job, rank, phase, seconds):
    order = {"act": "sleep", "point": phase, "step": 0, "sleep_s": seconds}
    write_atomic(job.folder.path / f"order-{rank}", json.dumps(order).encode())


def test_a_hung_group_is_killed_and_its_healthy_or_slow_peer_lives(job):
    """The healthy group's sum and quorum both time out before the kill."""
    keys = {
        "fault_tolerance.process_group_timeout_ms": 4000,
        "fault_tolerance.quorum_timeout_s": 5,
        "training.local_batch_size": 1,
        "recovery.allowed_stall_s": 15,  # it is not set aside before that
    }
    start(job, keys)
    train(job, 2)
    at = job.step()
    with slow(job, "compute", 8, "1.0"):
        job.wait_event(Kind.REFUSE)
        train(job, 2, steps=1)
    train(job, 2)
    assert {m["participants"] for m in job.metrics()[at:]} == {2}
    assert not job.events(Kind.FAULT), job.story()

    sleep_in(job, "1.0", "forward_backward", 3600)
    job.wait_event(Kind.SPAWN, 2, subject="trainer-1")
    train(job, 2)
    (fault,) = job.events(Kind.FAULT)
    assert fault.data["limit_of"] == "learned" and " in obey: " in fault.cause
    assert [e.data["subject"] for e in job.events(Kind.EXIT)] == ["trainer-1"]
    assert not job.events(Kind.RESTORE)
    assert all(e.data["restarted"] for e in job.events(Kind.HEAL))


def test_a_group_that_stalls_is_left_out_and_returns_without_a_restart(job):
    start(job, {"fault_tolerance.process_group_timeout_ms": 15_000})
    train(job, 2, steps=4)
    sleep_in(job, "1.0", "forward_backward", 12)
    train(job, 1)
    job.wait_event(Kind.HEAL, restarted=False)
    train(job, 2)
    assert not job.events(Kind.EXIT) and not job.events(Kind.FAULT), job.story()
    assert "trainer-1 dropped out during a collective" in job.events(Kind.REFUSE)[0].cause
    assert "trainer-1 is set aside: trainer-1 rank 0 has done no work" in job.out() + job.err()

    refusals, at = job.events(Kind.REFUSE), job.step()
    sleep_in(job, "1.0", "forward_backward", 6)  # the job has learned that this may be healthy
    outlast(job, "forward_backward", 5)
    train(job, 2)
    assert job.events(Kind.REFUSE) == refusals
    assert {m["participants"] for m in job.metrics()[at:]} == {2}


def test_a_slow_publish_or_save_costs_none_of_three_groups_a_step(job):
    start(job, {"fault_tolerance.replica_groups": 3, "rl.groups_per_step": 3})
    train(job, 3)
    at, heals, ranks = job.step(), job.events(Kind.HEAL), ("0.0", "1.0", "2.0")
    with slow(job, "publish", 4, *ranks):
        outlast(job, "publish", 2.5)
        job.wait_step(job.step() + 3)
    with slow(job, "save", 30, *ranks):
        outlast(job, "checkpoint", 7)
    train(job, 3)
    assert {m["participants"] for m in job.metrics()[at:]} == {3}
    assert job.events(Kind.HEAL) == heals and not job.events(Kind.FAULT)

    sleep_in(job, "2.0", "quorum", 4)  # late for no reason that the ledger knows
    job.wait_event(Kind.HEAL, restarted=False)
    job.wait_for(lambda: "healed without a restart" in job.out() + job.err(), "the warning")


WINDOWS = {"fault_tolerance.semi_sync_method": "diloco", "fault_tolerance.sync_steps": 4}
STREAMED = WINDOWS | {"fault_tolerance.num_fragments": 2, "fault_tolerance.fragment_sync_delay": 1}
SLOW_PASSES = {"steps": ({}, 12), "windows": (WINDOWS, 3), "streamed": (STREAMED, 4)}


def test_a_majority_learns_to_wait_for_a_group_that_stays_slow(tmp_path):
    """Its lag exceeds the timeout of a sum, and the two others could form every quorum alone.
    A slowed job mostly sleeps, so the next one starts beside it."""
    layout = {
        "fault_tolerance.replica_groups": 3,
        "fault_tolerance.process_group_timeout_ms": 4000,
        "rl.groups_per_step": 3,
        "rl.skip_zero_gradient": "false",
        "training.local_batch_size": 1,
    }
    with contextlib.ExitStack() as stack:
        jobs = []
        for name, (keys, pass_s) in SLOW_PASSES.items():
            jobs.append(job := stack.enter_context(job_in(tmp_path / name)))
            start(job, layout | keys)
            train(job, 3)
            # The ledger learns of a phase only with the next heartbeat, so no pass may be instant.
            stack.enter_context(slow(job, "compute", pass_s / 5, "0.0", "2.0"))
            stack.enter_context(slow(job, "compute", pass_s, "1.0"))
        for job in jobs:
            job.wait_event(Kind.REFUSE)
            job.wait_for(partial(waited_for_twice, job), f"two whole steps in {job.folder.path}")
            assert not job.events(Kind.EXIT), job.story()


def waited_for_twice(job):
    assert len(job.events(Kind.HEAL, restarted=False)) <= 2, "each peer may time out once"
    refused_s = job.events(Kind.REFUSE)[-1].mono_s
    return sum(e.mono_s > refused_s for e in job.events(Kind.COMMIT, participants=3)) >= 2


def test_saves_and_restores_are_killed_only_once_they_stop(job):
    """Rank 0 is done at once, and waits for rank 1 beyond the timeout of their collectives."""
    keys = {
        "fault_tolerance.replica_groups": 1,
        "recovery.memory_snapshot": "false",
        "fault_tolerance.ranks_per_group": 2,
        "comm.train_timeout_seconds": 8,
        "recovery.phase_timeout_s": 8,
        "recovery.enable_ft_package": "true",
        "recovery.phase_timeouts": '["starting=200", "warm_up=200"]',
    }
    start(job, keys)
    train(job, 1)
    with slow(job, "save", 40, "0.1"):
        outlast(job, "checkpoint", 12)
        step = job.step()
    train(job, 1)
    assert step in {e.step for e in job.events(Kind.CHECKPOINT)}
    assert not job.events(Kind.FAULT) and job.attempts("trainer-0") == 1

    with slow(job, "restore", 40, "0.1"):
        with slow(job, "save", 1e6, "0.1"):
            job.wait_event(Kind.SPAWN, 2, subject="trainer-0")
        outlast(job, "attach", 12)
    train(job, 1)
    assert {e.data["in_phase"] for e in job.events(Kind.FAULT)} == {"checkpoint"}
    assert len(job.events(Kind.RESTORE)) == 1 and job.attempts("trainer-0") == 2
