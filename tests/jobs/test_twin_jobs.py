"""Faults change no result: each real job here ends like its twin, which is left alone."""

import pytest
import stretching
from gated_job import GROUPS, GatedJob, freeze_in_an_answer, scheduler_of
from twin_jobs import (
    EVALUATES,
    UnhurriedJob,
    layout,
    run_calmly,
    trace_of_kills,
    weight_difference,
)

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.job.chaos import faults
from torchtitan_rl_ft.trainer.step.attempt import RECALLED

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


# The kills of test_no_trace.py, with another seed and layout ------------------------------


def test_three_groups(tmp_path):
    """Its tokens have the other record of choices: the likeliest tokens."""
    corrections = "--rl.score_centering true --rl.max_sample_ratio 1.01"
    keys = f"{layout(seed=1, groups=3, minimum=3)} {EVALUATES} {corrections}"
    calm = run_calmly(tmp_path / "calm", f"{keys} --rollout.engines 2")
    assert trace_of_kills(calm, UnhurriedJob(tmp_path / "killed", keys), 3, 3) == 0


# Late and new engines join the step that is under way -------------------------------------

# With few choices, the tiny model seldom ends an answer. A frozen engine must not count as hung.
LONG_ANSWERS = """--rollout.top_k 3 --rollout.max_response_tokens 112 --rl.eval_prompts 0
    --rollout.health_check_timeout 100 --rollout.install_timeout_s 100
    --recovery.allowed_stall_s 100 --fault_tolerance.replica_groups 1"""
LATE, REPLACED, LAST = 2, 4, 5


def join_during(job, step, *, killed):
    """Engine 1 gets the step's weights only when engine 0 is in the middle of its answers."""
    job.run_to_half_of(step - 1)
    with faults.stopped(job.process_of("trainer-0")):
        job.allow_half_of(step)
        job.wait_event(Kind.SEAL, step - 1)  # which checks the engines
        late = faults.stop(scheduler_of(job, "engine-1"))
    with job.slow_answers():
        busy = freeze_in_an_answer(job, scheduler_of(job), after_group=(step - 1) * GROUPS)
        serves = {"subject": "engine-1", "new": "serving"}
        before = len(job.events(Kind.TRANSITION, **serves))
        if killed:
            job.strike("engine-1")
        else:
            faults.resume(late)
        job.wait_event(Kind.TRANSITION, before + 1, **serves)
        faults.resume(busy)
        job.run_to_half_of(step)
    job.run_to_half_of(step + 1)


def test_a_late_engine_and_a_replacement_work_in_the_same_step_and_leave_no_trace(tmp_path):
    with UnhurriedJob(tmp_path / "moved", LONG_ANSWERS, LAST) as job:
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

    alone = run_calmly(tmp_path / "alone", f"{LONG_ANSWERS} --rollout.engines 1", LAST)
    for name in "moved_samples", "reprefilled_tokens", "idle_fraction":
        assert {row[f"engines/{name}"] for row in alone.metrics()} == {0}
    assert weight_difference(alone, job, LAST) == 0


# In a slow step, the replacement of a killed group takes its share back -------------------

SLOW_STEPS, PASS_S = 3, 40
SLOW_KEYS = f"""
    --training.steps {SLOW_STEPS} --fault_tolerance.replica_groups 3 --rollout.engines 1
    --rl.eval_prompts 0 --rl.samples_per_prompt 36 --rollout.max_response_tokens 24
    --training.seq_len 40 --training.local_batch_size 1 --rl.skip_zero_gradient false
    --fault_tolerance.process_group_timeout_ms 15000
"""


def start(job):
    job.allow_half_of(1)
    job.start(*job.keys)
    job.run_to_half_of(1)
    job.wait_until_ready()


def finish(job):
    job.allow_half_of(SLOW_STEPS + 1)
    assert job.end() == 0, job.story()
    job.assert_whole()
    assert [commit.participants for commit in job.audit().history] == [3] * SLOW_STEPS
    assert not job.audit().problems


def entries(job, phase, step):
    return [e.mono_s for e in job.events(Kind.PHASE) if (e.phase, e.step) == (phase, step)]


def test_all_three_groups_train_the_step_of_the_kill_and_no_bit_changes(tmp_path):
    with GatedJob(tmp_path / "killed", SLOW_KEYS) as job:
        stretching.prepare(job)
        start(job)
        with stretching.stretched(job.folder.path, compute=PASS_S):
            job.allow_half_of(3)
            job.wait_for(lambda: len(entries(job, "forward_backward", 2)) == 3, "the second pass")
            job.strike("trainer-1")
            job.wait_event(Kind.REFUSE, 2)
        job.run_to_half_of(3)
        refusals = sorted((e.name, e.step, e.cause) for e in job.events(Kind.REFUSE))
        assert refusals == [("trainer-0", 2, RECALLED), ("trainer-2", 2, RECALLED)], job.story()

        job.strike("trainer-1")  # it has trained a step, so it restarts without a pause again
        job.wait_event(Kind.HEAL, 2)
        assert [e.data["delay_s"] for e in job.events(Kind.RESTART)] == [0, 0]
        finish(job)
    with GatedJob(tmp_path / "calm", SLOW_KEYS) as calm:
        start(calm)
        finish(calm)
    assert weight_difference(calm, job, SLOW_STEPS) == 0
