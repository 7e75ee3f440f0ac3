"""Late and new engines join the step that is under way, and change nothing in its result."""

import pytest
from gated_job import GROUPS, STEPS, GatedJob, freeze_in_an_answer, scheduler_of
from sample_digests import sample_digests
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.chaos import faults
from torchtitan_rl_ft.events.log import Kind

pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.timeout(480)]

# With few choices, the tiny model seldom ends an answer. A frozen engine must not count as hung.
KEYS = """--rollout.top_k 3 --rollout.max_response_tokens 112 --rl.eval_prompts 0
    --rollout.health_check_timeout 100 --rollout.install_timeout_s 100
    --recovery.allowed_stall_s 100"""
LATE, REPLACED = 2, 4


def join_during(job, step, *, killed):
    """Engine 1 gets the step's weights only when engine 0 is in the middle of its answers."""
    job.run_to_half_of(step - 1)
    with faults.stopped(job.process_of("trainer-0")), faults.stopped(job.process_of("trainer-1")):
        job.allow_half_of(step)
        job.wait_event(Kind.SEAL, step - 1)  # which checks the engines
        late = faults.stop(scheduler_of(job, "engine-1"))
    busy = freeze_in_an_answer(job, scheduler_of(job), after_group=(step - 1) * GROUPS)
    serves = {"subject": "engine-1", "new": "serving"}
    before = len(job.events(Kind.TRANSITION, **serves))
    if killed:
        job.strike("engine-1")
    else:
        faults.resume(late)
    job.wait_event(Kind.TRANSITION, before + 1, **serves)
    faults.resume(busy)
    job.run_to_half_of(step + 1)


def test_a_late_engine_and_a_replacement_work_in_the_same_step_and_leave_no_trace(tmp_path):
    with GatedJob(tmp_path / "moved", KEYS) as job:
        job.allow_half_of(1)
        job.start(*job.keys).wait_for_both_engines()
        job.wait_until_ready()
        join_during(job, LATE, killed=False)
        assert not job.events(Kind.FAULT) and not job.events(Kind.MOVE)
        join_during(job, REPLACED, killed=True)
        job.finish()
    rows = {row["step"]: row for row in job.metrics()}
    for step in LATE, REPLACED:
        assert rows[step].get("logprob_diff/engine/engine-1") is not None, f"step {step}"
    assert rows[REPLACED]["engines/moved_samples"] and rows[REPLACED]["engines/reprefilled_tokens"]
    assert not any(row["groups/failures"] for row in rows.values())

    with GatedJob(tmp_path / "alone", f"{KEYS} --rollout.engines 1") as alone:
        alone.allow_half_of(STEPS)
        alone.start(*alone.keys).finish()
    for name in "moved_samples", "reprefilled_tokens", "idle_fraction":
        assert {row[f"engines/{name}"] for row in alone.metrics()} == {0}
    for step in rows:
        assert sample_digests(job.folder.path, step) == sample_digests(alone.folder.path, step)
    folders = alone.folder.model, alone.folder.export, job.folder.export
    assert share_of_update(*map(load_weights, folders)) == 0
