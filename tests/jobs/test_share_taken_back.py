"""In a real job with slow steps, the replacement of a killed group takes its share back."""

import pytest
import stretching
from gated_job import GatedJob
from sample_digests import sample_digests
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.trainer.step.attempt import RECALLED

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]

STEPS, PASS_S = 3, 40
KEYS = f"""
    --training.steps {STEPS} --fault_tolerance.replica_groups 3 --rollout.engines 1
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
    job.allow_half_of(STEPS + 1)
    assert job.end() == 0, job.story()
    job.assert_whole()
    assert [commit.participants for commit in job.audit().history] == [3] * STEPS
    assert not job.audit().problems


def entries(job, phase, step):
    return [e.mono_s for e in job.events(Kind.PHASE) if (e.phase, e.step) == (phase, step)]


def test_all_three_groups_train_the_step_of_the_kill_and_no_bit_changes(tmp_path):
    with GatedJob(tmp_path / "killed", KEYS) as job:
        stretching.prepare(job)
        start(job)
        with stretching.stretched(job.folder.path, compute=PASS_S):
            job.allow_half_of(3)
            job.wait_for(lambda: len(entries(job, "forward_backward", 2)) == 3, "the second pass")
            job.strike("trainer-1")
            job.run_to_half_of(3)
        refusals = sorted((e.name, e.step, e.cause) for e in job.events(Kind.REFUSE))
        assert refusals == [("trainer-0", 2, RECALLED), ("trainer-2", 2, RECALLED)], job.story()
        for step in (1, 2):
            took_s = entries(job, "optimizer", step)[0] - entries(job, "forward_backward", step)[0]
            print(f"step {step} was trained in {took_s:.1f} s")

        job.strike("trainer-1")  # it has trained a step, so it restarts without a pause again
        job.wait_event(Kind.HEAL, 2)
        assert [e.data["delay_s"] for e in job.events(Kind.RESTART)] == [0, 0]
        finish(job)
    with GatedJob(tmp_path / "calm", KEYS) as calm:
        start(calm)
        finish(calm)
    runs = calm.folder.path, job.folder.path
    for step in range(1, STEPS + 1):
        assert sample_digests(runs[0], step) == sample_digests(runs[1], step)
    weights = map(load_weights, (runs[0] / "model", runs[0] / "export", runs[1] / "export"))
    assert share_of_update(*weights) == 0
