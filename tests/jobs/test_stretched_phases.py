"""In real jobs of three replica groups, each phase outlasts every time limit that it can meet.

A real phase takes minutes. Here it takes `LONG_S`, and the limits are shortened to fit.
"""

import contextlib
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import stretching
from job_run import SUPERVISOR, Job
from lost_groups import lost_groups

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

GROUPS, LONG_S = 3, 24
LIMITS = """
    --fault_tolerance.process_group_timeout_ms 4000 --fault_tolerance.heartbeat_timeout_ms 3000
    --fault_tolerance.manager_timeout_s 5 --fault_tolerance.quorum_timeout_s 9
    --fault_tolerance.quorum_retries 8 --comm.train_timeout_seconds 10
    --recovery.phase_timeout_s 10 --recovery.rank_silence_timeout_s 8
    --recovery.batch_wait_timeout_s 12 --rl.warn_silent_s 10 --rl.max_silent_s 12
    --rollout.request_timeout_s 10 --rollout.install_timeout_s 10 --weights.fetch_timeout_s 10
    --recovery.enable_ft_package --recovery.phase_timeouts ["starting=200","warm_up=200"]
"""
CONSTANTS = {
    "journal.duties.LEASE_S": 8,
    "base.liveness.phase_limits.WAIT_MARGIN_S": 3,
    "rollout.engine_check.LONGEST_S": 10,
    "serving.policy.weight_servers.WORK_LIMIT_S": 10,
    "trainer.publishing.announcer.SERVING_DEADLINE_S": 10,
    "weights.server.sender.HANG_S": 10,
}
KEYS = f"""
    --fault_tolerance.replica_groups {GROUPS} --rollout.engines 1 --rollout.retain_ttl 0
    --training.steps 100000 --training.seq_len 40 --training.local_batch_size 1 --optimizer.lr 1e-6
    --rl.groups_per_step 6 --rl.samples_per_prompt 12 --rl.reward token_rewards:graded_reward
    --rollout.max_response_tokens {LONG_S} --rollout.stream_interval_tokens 2
    --recovery.role_max_restarts 10
"""
JOBS = {
    "evaluated": "--rl.eval_interval 1 --rl.eval_temperature 1 --rl.eval_prompts 32",
    "async": """
        --rl.mode async --rl.max_policy_age 1 --rl.eval_prompts 0 --checkpoint.async_mode async
        --fault_tolerance.ranks_per_group 2 --rollout.weight_transport disk
    """,
}
HARM = (Kind.FAULT, Kind.EXIT, Kind.RESTART, Kind.REFUSE, Kind.HEAL, Kind.MOVE, Kind.SUPERSEDE)


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        jobs = []
        for name, keys in JOBS.items():
            jobs.append(job := stack.enter_context(Job(tmp_path_factory.mktemp(name) / "run")))
            stretching.prepare(job, CONSTANTS)
            job.start(*f"{KEYS} {LIMITS} {keys}".split())
            train(job)  # until the engine has started, trainers may exceed their short wait
            stretching.stretch(job.folder.path, generate=1)  # it leaves the cores to the next one
        for job in jobs:
            stretching.stretch(job.folder.path, generate=0)
        for job in jobs:
            train(job)
        yield jobs
        for job in jobs:
            assert not job.audit().problems and not lost_groups(job.folder)


def in_each_job(test):
    """Run a test on both jobs at the same time, since a stretched job mostly sleeps."""

    def in_all(jobs):
        def run(job):
            try:
                test(job)
            except AssertionError as error:
                error.add_note(f"in {job.folder.path}")
                raise

        with ThreadPoolExecutor() as threads:
            list(threads.map(run, jobs))

    return in_all


def since(job, mono_s, *kinds):
    return [e for e in job.events() if e.mono_s > mono_s and e.kind in kinds]


def sizes_since(job, mono_s):
    return [e.data["participants"] for e in since(job, mono_s, Kind.COMMIT)]


def train(job):
    now_s = time.monotonic()
    job.wait_for(lambda: sizes_since(job, now_s)[-2:] == [GROUPS] * 2, "two steps of all groups")


def stretch_until(job, kind, **seconds):
    """Stretch a work until an event of this kind ends a pause of about `LONG_S`."""
    began_s = time.monotonic()

    def paused():
        times = [began_s, *(e.mono_s for e in since(job, began_s, kind))]
        return any(b - a > 0.95 * LONG_S for a, b in zip(times, times[1:], strict=False))

    with stretching.stretched(job.folder.path, **seconds):
        job.wait_for(paused, f"a late {kind} event", 4 * LONG_S)


@contextlib.contextmanager
def harmless(job):
    """No process is replaced, no work is repeated, and no group misses a step."""
    began_s = time.monotonic()
    yield
    train(job)
    assert not since(job, began_s, *HARM), job.story()
    assert set(sizes_since(job, began_s)) == {GROUPS}
    job.assert_whole()


@in_each_job
def test_generation(job):
    """With an evaluation, the pause between two batches includes one."""
    with harmless(job), stretching.stretched(job.folder.path, generate=1):
        began_s = time.monotonic()
        job.wait_for(
            lambda: any(e.data["took_s"] > LONG_S for e in since(job, began_s, Kind.ACCEPT)),
            "a long answer",
        )
        if job.events(Kind.EVAL):
            job.wait_for(lambda: since(job, began_s + LONG_S, Kind.EVAL), "a long evaluation")


@in_each_job
def test_a_training_pass(job):
    with harmless(job):
        stretch_until(job, Kind.COMMIT, compute=LONG_S)


@in_each_job
def test_a_publish(job):
    with harmless(job):
        stretch_until(job, Kind.PUBLISH, publish=LONG_S)


@in_each_job
def test_a_save(job):
    with harmless(job):
        stretch_until(job, Kind.CHECKPOINT, save=LONG_S)


def kill_and_stretch(job, work, until):
    began_s = time.monotonic()
    job.strike("trainer-1")
    stretch_until(job, until, **{work: LONG_S})
    train(job)
    assert [e.data["subject"] for e in since(job, began_s, Kind.EXIT)] == ["trainer-1"]
    assert {e.name.partition(".")[0] for e in since(job, began_s, Kind.HEAL)} <= {"trainer-1"}
    job.assert_whole()


@in_each_job
def test_the_heal_of_a_killed_group(job):
    kill_and_stretch(job, "heal", Kind.HEAL)


@in_each_job
def test_the_return_of_a_killed_group_during_a_pass(job):
    kill_and_stretch(job, "compute", Kind.COMMIT)


@in_each_job
def test_the_save_of_a_preempted_job(job):
    with stretching.stretched(job.folder.path, save=LONG_S):
        job.wait_event(Kind.COMMIT, len(job.events(Kind.COMMIT)) + 1)
        job.processes[SUPERVISOR].send_signal(signal.SIGTERM)
        assert job.end() == ExitCode.REQUEUE, job.story()
    assert job.newest_checkpoint() == job.audit().history[-1].step


def test_the_last_export(tmp_path):
    keys = "--training.steps 2 --rl.eval_prompts 0 --fault_tolerance.ranks_per_group 2"
    with Job(tmp_path / "run") as job:
        stretching.prepare(job, CONSTANTS)
        with stretching.stretched(job.folder.path, "0.1", "1.1", export=LONG_S):
            job.start(*f"{KEYS} {LIMITS} {keys} --fault_tolerance.replica_groups 2".split())
            assert job.end() == 0, job.story()
        began_s = min(e.mono_s for e in job.events(Kind.PHASE) if e.phase == "export")
        assert job.events()[-1].mono_s - began_s > 0.5 * LONG_S and job.folder.export.is_dir()
        assert not since(job, began_s, Kind.FAULT, Kind.RESTART), job.story()
