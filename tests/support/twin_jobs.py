"""Pairs of sync jobs with one seed. One is left alone, and the other meets faults. They must train
on the same tokens and end with the same weights."""

from unittest.mock import patch

import stretching
from gated_job import STEPS, GatedJob
from job_run import SUPERVISOR
from kept_responses import trained_responses
from sample_digests import sample_digests
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.job.chaos import faults

EVALUATES, NO_EVALUATION = "--rl.eval_interval 2", "--rl.eval_prompts 0"


class SizedJob(GatedJob):
    def __init__(self, folder, keys, steps=STEPS):
        super().__init__(folder, f"--training.steps {steps} {keys}")
        self.steps = steps

    def finish(self):
        with patch("gated_job.STEPS", self.steps):
            super().finish()


class UnhurriedJob(SizedJob):
    """Its engines slow down while a test stops them in an answer, or a busy test could miss it."""

    def __init__(self, folder, keys, steps=STEPS):
        super().__init__(folder, keys, steps)
        stretching.prepare(self)

    def slow_answers(self):
        return stretching.stretched(self.folder.path, generate=0.05)

    def run_into_answers_of(self, step, engine="engine-0"):
        self.run_to_half_of(step - 1)
        with self.slow_answers():
            return super().run_into_answers_of(step, engine)


def layout(seed, groups, minimum):
    keys = f"--rollout.engines 1 --rl.seed {seed} --fault_tolerance.min_replica_size {minimum}"
    return f"{keys} --fault_tolerance.replica_groups {groups} --rl.samples_per_prompt {2 * groups}"


def run_calmly(folder, keys, steps=STEPS):
    with SizedJob(folder, keys, steps) as calm:
        calm.allow_half_of(steps)
        calm.start(*calm.keys).finish()
    return calm


def kill_everything(job, groups, minimum):
    """The job loses every role, and then all of them at once."""
    job.allow_half_of(2)
    job.start(*job.keys)
    job.run_to_half_of(2)
    if minimum < groups:
        with faults.stopped(ProcessId.of(job.processes[SUPERVISOR].pid), whole_tree=False):
            job.strike("trainer-1")
            job.run_to_half_of(3)
        assert job.audit().history[1].participants < groups
    else:
        job.strike("trainer-1")
        job.run_to_half_of(3)
    job.strike("rollout", "lighthouse")
    job.wait_event(Kind.SPAWN, 2, subject="rollout")

    job.run_into_answers_of(4)
    job.strike("engine-0", "relay-0")
    frozen = job.run_into_answers_of(5)
    assert any(move.data["tokens"] for move in job.events(Kind.MOVE)), "no answer was continued"
    job.strike("serving")
    faults.resume(frozen)

    frozen = job.run_into_answers_of(6)
    job.strike(*(f"trainer-{group}" for group in range(groups)))
    job.wait_event(Kind.SUPERSEDE)
    faults.resume(frozen)

    job.run_to_half_of(9)
    assert job.newest_checkpoint() == 6
    job.kill()
    job.kill_the_rest()
    job.allow_half_of(STEPS)
    job.start(*job.keys)


def weight_difference(calm, other, steps=STEPS):
    """As a share of what training has changed. Both jobs must have trained on the same tokens."""
    runs = calm.folder.path, other.folder.path
    for step in range(1, steps + 1):
        assert sample_digests(runs[0], step) == sample_digests(runs[1], step), f"step {step}"
    folders = calm.folder.model, calm.folder.export, other.folder.export
    return share_of_update(*map(load_weights, folders))


def trace_of_kills(calm, job, groups, minimum):
    """Run `job` through `kill_everything`, and return its `weight_difference`."""
    with job:
        kill_everything(job, groups, minimum)
        job.finish()
    assert job.audit().superseded >= 4, "two steps must be replayed, twice"
    assert trained_responses(job.folder) == trained_responses(calm.folder)
    difference = weight_difference(calm, job)
    print(f"at least {minimum} of {groups} groups: {difference:.1e} of the update")
    return difference
