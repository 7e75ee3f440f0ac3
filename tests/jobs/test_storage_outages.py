"""Real jobs pause for storage that fails or is full, and keep their logs within limits."""

import json
import os
import shutil
import signal
import time

import pytest
from gated_job import GROUPS, STEPS, GatedJob
from job_run import COMMAND, SUPERVISOR, Job
from serving_role import fake_engine_flags
from small_disks import mounted

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.events.parts import parts_of
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.storage.board import Board
from torchtitan_rl_ft.job.chaos import broken_disk, disk

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]

needs_cc = pytest.mark.skipif(not broken_disk.can_build(), reason="needs cc")

KEYS = """
    --rollout.engines 1 --rollout.retain_ttl 0 --rl.eval_interval 4 --rollout.max_response_tokens 8
    --recovery.rank_silence_timeout_s 30 --fault_tolerance.quorum_timeout_s 45
"""


def weights(job):
    return (job.folder.export / "model.safetensors").read_bytes()


@pytest.fixture(scope="module")
def calm_weights(tmp_path_factory):
    with GatedJob(tmp_path_factory.mktemp("calm") / "job", KEYS) as job:
        job.allow_half_of(STEPS)
        job.start(*job.keys).finish()
    return weights(job)


def paused(job):
    return Board.of(job.folder.path).state().cause


def wait_for_pause(job):
    job.wait_for(lambda: paused(job), "a pause")


def assert_no_trace(job, outages):
    faults = [e for e in job.events(Kind.FAULT) if e.phase == "storage"]
    assert [e.data["verdict"] for e in faults] == ["persistent_error", "cleared"] * outages
    assert [row["step"] for row in job.metrics()] == [*range(1, STEPS + 1)]
    assert len(job.events(Kind.ACCEPT)) == STEPS * GROUPS and not job.events(Kind.PARK)
    assert all(map(json.loads, job.folder.events.read_text().splitlines()))


@needs_cc
def test_a_minute_of_errors_and_a_full_volume_restart_nothing(tmp_path, request):
    job = GatedJob(tmp_path / "job", f"{KEYS} --chaos.enable --recovery.role_max_restarts 0")
    with mounted(job.folder.path, "128m") as run, job:
        job.allow_half_of(2)
        job.start(*job.keys).run_to_half_of(2)
        job.wait_until_ready()
        job.spawn("chaos", *COMMAND, "chaos", str(run), "break disk of supervisor for 60 s")
        wait_for_pause(job)
        job.allow_half_of(3)
        calm_weights = request.getfixturevalue("calm_weights")  # that job trains in this minute
        assert job.end("chaos") == 0, job.story()
        del job.processes["chaos"]
        for step, room in ((3, 0), (6, 1_500_000)):  # the second only stops the checkpoint
            job.run_to_half_of(step)
            (run / "ballast").write_bytes(bytes(shutil.disk_usage(run).free - max(room, 10**6)))
            if not room:
                (rest := disk.Ballast(run)).fill()
            job.allow_half_of(step + 2)
            wait_for_pause(job)
            time.sleep(8)  # longer than a sum between groups may take
            assert ("/checkpoint/step-6" in paused(job)) == bool(room), paused(job)
            (run / "ballast").unlink()
        rest.remove()
        job.run_to_half_of(8)
        job.allow_half_of(STEPS)
        job.wait_event(Kind.SEAL, 8)
        with broken_disk.broken(job.folder, run, "ESTALE"):
            wait_for_pause(job)
            time.sleep(8)
        job.run_to_half_of(STEPS)
        with broken_disk.broken(job.folder, run / ".export.unfinished", "EDQUOT"):
            job.allow_half_of(STEPS + 1)
            wait_for_pause(job)
        assert job.end() == 0, job.story()
        print(job.out(), job.err())
        job.assert_whole()
        assert weights(job) == calm_weights and not job.audit().problems
        assert_no_trace(job, outages=5)
        assert len(job.events(Kind.FAULT)) == 10 and not job.events(Kind.RESTART)
        assert {e.step for e in job.events(Kind.CHECKPOINT)} >= {3, 6, 9, 10}


@needs_cc
def test_parts_die_in_a_pause_and_the_run_resumes_after_too_long_a_one(tmp_path, calm_weights):
    keys = "--chaos.enable --checkpoint.async_mode async --rollout.weight_transport disk"
    with GatedJob(tmp_path / "job", f"{KEYS} {keys} --recovery.storage_timeout_s 20") as job:
        run = job.folder.path
        job.allow_half_of(2)
        job.start(*job.keys).run_to_half_of(2)
        job.wait_until_ready()
        for step, folder in ((3, "weights"), (5, "checkpoint")):
            with broken_disk.broken(job.folder, run / folder, "EROFS"):
                job.allow_half_of(step)
                wait_for_pause(job)
            job.wait_for(lambda: not paused(job), "the end of the pause")
            job.run_to_half_of(step)
        with broken_disk.broken(job.folder, run, "EIO"):
            job.allow_half_of(6)
            wait_for_pause(job)
            job.strike("engine-0", "trainer-1", "rollout")
            time.sleep(12)  # longer than rollout.cleanup_timeout
        job.run_to_half_of(6)
        job.wait_until_ready()
        job.run_to_half_of(8)
        job.assert_whole()
        assert {e.data["subject"] for e in job.events(Kind.RESTART)} == {
            "engine-0",
            "trainer-1",
            "rollout",
        }
        with broken_disk.broken(job.folder, run, "ENOSPC"):
            job.allow_half_of(9)
            assert job.end() == ExitCode.REQUEUE, job.story()
        print(job.out(), job.err())
        assert len(job.error_lines()) == 1 and not job.left(5)
        job.start(*job.keys).finish()
        assert weights(job) == calm_weights


@needs_cc
def test_outages_at_the_start_and_in_any_phase_of_a_sharded_async_job(tmp_path):
    keys = """
        --chaos.enable --training.steps 100000 --fault_tolerance.ranks_per_group 2 --lora.rank 4
        --rl.mode async --rl.max_policy_age 1 --checkpoint.async_mode async
        --rollout.save_debug_train_data train/{rollout_id}.safetensors
    """
    with Job(tmp_path / "run") as job:

        def outage(error, seconds):
            with broken_disk.broken(job.folder, job.folder.path, error):
                wait_for_pause(job)
                time.sleep(seconds)
            job.wait_for(lambda: not paused(job), "the end of the pause")

        job.start(*KEYS.split(), *keys.split()).wait_event(Kind.SPAWN, subject="rollout")
        outage("ESTALE", 5)
        job.wait_until_whole()
        restarts = job.events(Kind.RESTART)
        for i, error in enumerate(["EIO", "EROFS", "ENOSPC", "EDQUOT"]):
            time.sleep(0.15 * i)
            outage(error, 6)
            job.wait_until_whole()
        job.processes[SUPERVISOR].terminate()
        assert job.end() == ExitCode.REQUEUE, job.story()
        print(job.out(), job.err())
        assert job.events(Kind.RESTART) == restarts and not job.audit().problems
        assert job.newest_checkpoint() == job.step() == len([*job.folder.path.glob("train/[0-9]*")])


def test_a_job_survives_a_fault_after_its_log_was_cut(tmp_path):
    with Job(tmp_path / "run") as job:
        job.start(
            *("--rollout.engines", "1", *fake_engine_flags(tmp_path)),
            *("--fault_tolerance.replica_groups", "1", "--training.steps", "100000"),
            *("--rl.groups_per_step", "4", "--rl.samples_per_prompt", "2"),
            *("--observability.event_detail_mb", "0.1", "--observability.log_mb", "0.01"),
        )
        job.wait_for(lambda: len(parts_of(job.folder.events)) > 1, "the cut of the event log")
        os.kill(job.process_of("rollout").pid, signal.SIGKILL)
        job.wait_step(job.step() + 20)
        job.wait_until_whole()
        job.interrupt()
        assert job.end() == ExitCode.INTERRUPTED, job.story()
        assert job.left() == [] and job.audit().ok
        report = json.loads(job.command("report", str(job.folder.path), "--json").stdout)
        commits = [event.step for event in job.events(Kind.COMMIT)]
        assert commits == list(range(1, len(commits) + 1))
        assert report["ettr"]["steps"] == len(commits) and report["notes"] == []
        assert report["fault_count"]["survived"] == {"rollout": 1}
        lasting = [json.loads(line)["kind"] for line in job.folder.events.read_text().splitlines()]
        assert lasting.count("seal") < lasting.count("commit") == len(commits)
        assert "lines removed" in job.folder.log_file("trainer-0", 1).read_text()
        assert job.folder.log_file("upkeep", 1).read_text() == ""
