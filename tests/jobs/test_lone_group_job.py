"""A job with one replica group loses it repeatedly, and ends with the fault-free weights."""

import contextlib
import os
from pathlib import Path

import pytest
from gated_job import STEPS, GatedJob
from job_run import SUPERVISOR
from phase_strike import EventTail
from sample_digests import sample_digests
from waiting import wait_for
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.chaos import faults
from torchtitan_rl_ft.events.log import Kind

pytestmark = [pytest.mark.extended, pytest.mark.ci, pytest.mark.timeout(600)]

KEYS = """
    --fault_tolerance.replica_groups 1 --rollout.engines 1 --rl.samples_per_prompt 4
    --rl.eval_prompts 0 --checkpoint.interval 6 --rollout.max_response_tokens 16
"""


def wait_for_snapshot_of(job, step):
    def taken():
        last = [e for e in job.events(Kind.PHASE) if e.role == "trainer"][-1:]
        return [(e.phase, e.step) for e in last] == [("waiting_for_batch", step + 1)]

    job.run_to_half_of(step + 1)
    job.wait_for(taken, f"the snapshot of step {step}")


def kill_near(job, step, phase):
    """In `step` or just after it, however fast the trainer moves on."""
    trainer = job.process_of("trainer-0")
    with EventTail(job.folder.events) as tail:
        job.allow_half_of(step + 1)
        wait_for(
            lambda: any(e.get("phase") == phase for e in tail.read()), phase, 200, interval_s=0.001
        )
    faults.kill(trainer)


def snapshot_bytes(pid):
    held = 0
    for fd in Path(f"/proc/{pid}/fd").glob("*"):
        with contextlib.suppress(OSError):
            if "torchtitan_rl_ft-snapshot" in os.readlink(fd):
                held += fd.stat().st_blocks * 512
    return held


def test_kills_repeat_at_most_one_step_and_the_snapshot_ends_with_its_job(tmp_path):
    with GatedJob(tmp_path / "killed", f"{KEYS} --checkpoint.async_mode async") as job:
        job.allow_half_of(2)
        job.start(*job.keys)
        wait_for_snapshot_of(job, 2)
        job.strike("trainer-0")
        job.wait_event(Kind.MEMORY_SNAPSHOT)
        for step, phase in (3, "forward_backward"), (4, "publish"), (5, "memory_snapshot"):
            kill_near(job, step, phase)
            job.wait_event(Kind.MEMORY_SNAPSHOT, step - 1)
            assert job.events(Kind.MEMORY_SNAPSHOT)[-1].step >= step - 1
            wait_for_snapshot_of(job, step)
        wait_for_snapshot_of(job, 8)
        job.wait_event(Kind.CHECKPOINT)
        assert [e.phase for e in job.events(Kind.MEMORY_SNAPSHOT)] == ["restored"] * 4
        assert not job.events(Kind.RESTORE) and job.audit().superseded <= 3
        assert "trainer-0 continues from the memory snapshot of step 2" in job.out() + job.err()
        assert (
            "from the memory snapshot of step" in job.command("status", str(job.folder.path)).stdout
        )

        assert snapshot_bytes(job.processes[SUPERVISOR].pid)
        processes = {*job.alive(), *job.session_processes()}
        job.kill()
        job.wait_for_session_alone(60)
        wait_for(lambda: not any(snapshot_bytes(p.pid) for p in processes), "free memory", 60)
        job.start(*job.keys).finish()
        last = job.events(Kind.MEMORY_SNAPSHOT)[-1]
        assert (last.phase, last.step, last.cause) == ("unusable", 6, "this node has none")

    with GatedJob(tmp_path / "calm", f"{KEYS} --recovery.memory_snapshot false") as calm:
        calm.allow_half_of(STEPS)
        calm.start(*calm.keys).finish()
    assert "memory_snapshot" not in {e.phase for e in calm.events(Kind.PHASE)}
    runs = calm.folder.path, job.folder.path
    for step in range(1, STEPS + 1):
        assert sample_digests(runs[0], step) == sample_digests(runs[1], step), f"step {step}"
    weights = map(load_weights, (runs[0] / "model", runs[0] / "export", runs[1] / "export"))
    assert share_of_update(*weights) == 0
