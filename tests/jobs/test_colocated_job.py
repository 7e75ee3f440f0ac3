"""A whole colocated job with real engines, which loses a trainer, an engine and serving."""

from __future__ import annotations

from pathlib import Path

import pytest
from colocated_turns import assert_turns
from job_run import Job

from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.reports.report import summary_of

pytestmark = [pytest.mark.extended, pytest.mark.ci]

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
        assert assert_turns(job) > 2 * STEPS
        assert job.left(10) == []

        report = summary_of(Resolved.read(tmp_path / "run"))
        assert report.ettr and report.ettr.slot_s == pytest.approx(2 * report.ettr.wall_s)
        assert min(report.phase_s[name] for name in ("take_device", "release_device", "quorum")) > 0
        assert 0 < report.in_wait_batch_s["engine_proof"] < report.phase_s["wait_batch"]


def engines_have_memory(job: Job) -> bool:
    last = job.events(Kind.MEMORY)[-1]
    return (last.name, last.phase) == ("serving", "take")
