"""A whole colocated job with real engines, which loses a trainer, an engine and serving."""

from __future__ import annotations

from pathlib import Path

import pytest
from job_run import Job

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.host import process

STEPS = 6


@pytest.mark.timeout(400)
def test_trainers_and_engines_take_turns_through_faults(tmp_path: Path) -> None:
    with Job(tmp_path / "run") as job:
        keys = ["--rollout.placement", "colocated", "--training.steps", str(STEPS)]
        job.start_holdable(*keys, "--rl.kl_coef", "0.1", "--fault_tolerance.min_replica_size", "2")
        job.wait_step(1)
        job.hold_rewards()
        job.wait_for(lambda: engines_have_memory(job), "the engines' turn")
        for name in ("trainer-1", "engine-0"):
            process.kill(job.process_of(name))
        job.release_rewards()
        job.wait_event(Kind.HEAL)
        process.kill(job.process_of("serving"))
        assert job.end(timeout_s=300) == 0, job.story()
        job.assert_whole()

        assert job.audit().problems == []
        assert [m["step"] for m in job.metrics()] == list(range(1, STEPS + 1))
        # A released engine has lost its weights, so this shows that it got the right ones back.
        assert max(m["logprob_diff/mean"] for m in job.metrics()) < 1e-4
        assert_turns(job)
        assert job.left(10) == []


def engines_have_memory(job: Job) -> bool:
    last = job.events(Kind.MEMORY)[-1]
    return (last.name, last.phase) == ("serving", "take")


def assert_turns(job: Job) -> None:
    """No engine starts or installs while a group has its state on the device, and no group takes
    its device from engines that have not released theirs since."""
    groups: set[str] = set()
    engines, turns = False, 0
    for event in sorted(job.events(), key=lambda e: e.mono_s):
        subject = event.data.get("subject", "")
        if event.kind is Kind.MEMORY and event.role == "trainer":
            if event.phase == "take":
                assert not engines, event
                groups.add(event.name)
                turns += 1
            else:
                groups.discard(event.name)
        elif event.kind is Kind.EXIT:
            groups.discard(subject)
        elif event.kind is Kind.MEMORY and event.phase == "release":
            engines = False
        elif event.kind in (Kind.SPAWN, Kind.INSTALL) and subject.startswith("engine-"):
            assert not groups, event
            engines = True
    assert turns > 2 * STEPS
