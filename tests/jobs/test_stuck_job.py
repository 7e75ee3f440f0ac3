"""Real jobs adapt to a fault that always returns, or else save and end with its cause."""

import json

import pytest
from job_run import FAKES, Job
from small_device import LOSS, limit

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import process

pytestmark = [pytest.mark.extended, pytest.mark.timeout(480)]

# Trainers and engines ---------------------------------------------------------------------

KEYS = f"""
    --rollout.engines 1 --rl.eval_prompts 0 --checkpoint.interval 1000 --rl.entropy_coef 0.01
    --rl.loss_function {LOSS} --recovery.parked_retry_s 1
""".split()
IMPATIENT = "--recovery.below_minimum_timeout_s", "4"  # with a sample that no longer fits
LONE = "--fault_tolerance.replica_groups", "1"


def steps(job):
    return [event.step for event in job.events(Kind.COMMIT)]


def warned(job, text):
    return [event.cause for event in job.events(Kind.WARN) if text in event.cause]


@pytest.fixture
def job(tmp_path):
    with Job(tmp_path / "run") as job:
        job.import_from(FAKES)
        yield job


def test_a_colocated_group_tries_everything_and_its_resume_remembers(job):
    keys = *KEYS, *LONE, *IMPATIENT, "--rollout.placement", "colocated"
    rules = {"step": 2, "tokens": 20}, {"step": 3, "tokens": 0, "unless_checkpointed": True}
    limit(job.folder.path, *rules, {"step": 5, "tokens": 0})
    assert job.start(*keys).end(timeout_s=240) == ExitCode.FAILED, job.story()
    assert "raise fault_tolerance.ranks_per_group" in job.error_lines()[0]
    assert steps(job) == [1, 2, 3, 4] and job.newest_checkpoint() == 4
    console = job.out() + job.err()
    assert "trying again in 1 s" in console
    assert "halving the micro-batch" in console and "turning on full activation" in console

    errors = len(warned(job, "out of GPU memory"))
    limit(job.folder.path, *rules)
    assert job.start(*keys).end() == ExitCode.DONE, job.story()
    assert "earlier in this run" in job.out() + job.err()
    assert len(warned(job, "out of GPU memory")) == errors and steps(job) == [1, 2, 3, 4, 5, 6]
    assert job.attempts("engine-0") == 1
    job.assert_whole()


def test_groups_that_always_die_in_one_step_save_the_step_before_and_end(job):
    limit(job.folder.path, {"step": 4, "tokens": 0, "fault": "kill"})
    job.start(*KEYS, "--recovery.role_restart_window_s", "0.01")  # every fault is a slow one
    assert job.end(timeout_s=240) == ExitCode.FAILED, job.story()
    assert "SIGKILL" in job.error_lines()[0] and "new step" in job.error_lines()[0]
    assert max(steps(job)) == job.newest_checkpoint() == 3


def test_an_engine_that_always_runs_out_ends_the_job_without_dropping_a_prompt(job, tmp_path):
    config = {"while_exists": str(tmp_path / "full")}
    hook = {"target_modules": ["model.embed_tokens"], "hook_factory": "small_device:engine_hook"}
    words = [
        "--mem-fraction-static=0.2",
        "--forward-hooks",
        json.dumps([hook | {"config": config}]),
    ]
    keys = "--training.steps", "900", "--recovery.role_max_restarts", "1"
    job.start(*KEYS, *LONE, *keys, "--rollout.engine_args", json.dumps(words))
    job.wait_step(2)
    (tmp_path / "full").touch()
    assert job.end(timeout_s=240) == ExitCode.FAILED, job.story()
    assert warned(job, "--mem-fraction-static=0.18 instead of 0.2")
    assert "ran out of GPU memory" in job.error_lines()[0]
    assert job.newest_checkpoint() == job.step() and not job.events(Kind.DROP)


def test_each_fault_that_returns_ends_a_group_of_two_ranks_with_the_cause(job):
    keys = *KEYS, *LONE, "--fault_tolerance.ranks_per_group", "2"
    keys += "--recovery.role_max_restarts", "1", "--recovery.role_restart_window_s", "0.01"
    in_process = ("--recovery.inprocess_restart",)
    seconds = '["forward_backward=6", "first_forward_backward=6"]'
    limits = "--recovery.enable_ft_package", "--recovery.phase_timeouts", seconds
    for step, fault, more, cause in (
        (2, None, in_process + IMPATIENT, "raise fault_tolerance.ranks_per_group"),
        (3, "error", in_process, "a bug in the model"),
        (5, "hang", limits, "hung: trainer-0 rank 1"),
    ):
        ranks = ["0.0", "0.1"] if fault == "error" else ["0.1"]
        limit(job.folder.path, {"step": step, "tokens": 0, "ranks": ranks, "fault": fault})
        assert job.start(*keys, *more).end(timeout_s=240) == ExitCode.FAILED, job.story()
        assert cause in job.err()
        assert max(steps(job)) == job.newest_checkpoint() == step - 1


# Rewards and filters ----------------------------------------------------------------------

TEN_PROMPTS = (
    *("--rollout.engines", "1", "--fault_tolerance.replica_groups", "1"),
    *("--rl.data_source", "poison_plugins:TenPrompts", "--training.steps", "4"),
    *("--rl.groups_per_step", "4", "--rl.samples_per_prompt", "4"),
)


def test_a_prompt_that_crashes_its_reward_is_given_up_and_the_job_completes(job, tmp_path):
    """Rollout is killed in a call of the reward. The bad prompt is drawn only once."""
    job.env["POISON"] = json.dumps({"reward": {"00>": "awaits_kill", "07>": "segfaults"}})
    (tmp_path / "hold").touch()
    job.start(*TEN_PROMPTS, "--rl.reward", "poison_plugins:reward", "--rl.eval_prompts", "0")
    job.wait_for(lambda: list(tmp_path.glob("held-*")), "a call of the reward")
    process.kill(job.process_of("rollout"))

    assert job.end(timeout_s=240) == ExitCode.DONE, job.story()
    job.assert_whole()
    assert job.step() == 4 and not job.audit().problems and not job.audit().dropped
    lost = [(row["error_reward/fraction"], row["reward/missing"]) for row in job.metrics()]
    assert lost == [(0, 0), (0, 4), (0, 0), (0, 0)]
    (summary,) = [line for line in job.out().splitlines() if line.lstrip().startswith("unscored")]
    assert "4 " in summary and "SIGSEGV" in job.out()
    assert (job.attempts("rollout"), job.attempts("trainer-0")) == (2, 1)
    assert job.left(within_s=10) == []


def test_a_reward_that_always_fails_stops_the_job_with_one_error(job):
    job.env["POISON"] = json.dumps({"reward": {"*": "raises"}})
    job.start(
        *TEN_PROMPTS, "--rl.reward", "poison_plugins:reward", "--environment.outage_timeout_s", "5"
    )

    assert job.end() == ExitCode.CONFIG, job.story()
    (error,) = job.error_lines()
    assert "rl.reward = 'poison_plugins:reward' failed on prompt" in error
    assert "KeyError: 'label' (poison_plugins.py:" in error
    assert 'raise KeyError("label")' in job.err() and "environment.error_reward" in job.err()
    assert job.step() == 0 and job.attempts("rollout") == 1
    assert job.left(within_s=10) == []


def test_a_filter_that_ends_the_rollout_process_does_not_complete_the_job(job):
    job.env["POISON"] = json.dumps({"filter": {"05>": "exits"}})
    job.start(
        *TEN_PROMPTS, "--rl.filter", "poison_plugins:keep", "--recovery.role_max_restarts", "1"
    )

    assert job.end(timeout_s=240) == ExitCode.FAILED, job.story()
    assert job.step() == 1 and "restarting rollout, attempt 2" in job.out()
    assert " in exits\n" in (job.folder.path / "logs/rollout/attempt_1.log").read_text()
