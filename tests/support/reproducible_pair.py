"""Two jobs that set `debug.deterministic`. One is left alone, and the other loses every role and is
then preempted. The tests for a real GPU and for the null GPU share this."""

from job_run import SUPERVISOR
from sample_digests import DUMPS, sample_digests
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode

STEPS = 20
KEYS = {
    "debug.deterministic": True,
    "training.steps": STEPS,
    "checkpoint.interval": 3,
    "rl.reward": "token_rewards:graded_reward",
    DUMPS[0].removeprefix("--"): DUMPS[1],
}
FAULTS = (
    "kill trainer-0 at step 2",
    "kill engine-0 at rollout 4 plus 0.05 s",
    "kill relay-0 at step 5",
    "kill rollout at rollout 7 plus 0.05 s",
    "kill lighthouse at step 8",
    "kill serving at rollout 10 plus 0.05 s",
)


def preempt_after_the_faults(job, timeout_s):
    """Send SIGTERM once the job has trained a step after its last fault, and wait for its end."""
    job.wait_for(lambda: len(job.events(Kind.CHAOS)) == len(FAULTS), "all faults", timeout_s)
    job.wait_step(max(job.step(), 10) + 1, timeout_s)
    job.processes[SUPERVISOR].terminate()
    assert job.end(timeout_s=timeout_s) == ExitCode.REQUEUE, job.story()
    assert job.step() < STEPS
    struck = {event.data["subject"] for event in job.events(Kind.CHAOS)}
    assert struck == {fault.split()[1] for fault in FAULTS}


def assert_same_result(calm, faulted, model):
    """The first difference in a step's tokens or gradient says whether engines or trainers differ.
    `model` is the folder of the initial weights."""
    runs = calm.folder.path, faulted.folder.path
    norms = [{row["step"]: row["grad_norm"] for row in job.metrics()} for job in (calm, faulted)]
    for step in range(1, STEPS + 1):
        assert sample_digests(runs[0], step) == sample_digests(runs[1], step), f"tokens of {step}"
        assert norms[0][step] == norms[1][step] > 0, f"gradient of step {step}"
    weights = map(load_weights, (model, calm.folder.export, faulted.folder.export))
    assert share_of_update(*weights) == 0
