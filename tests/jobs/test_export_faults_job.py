"""The final export of a real job is interrupted in every way, and ends as its checkpoint's."""

import os
import shutil
import signal

import pytest
import stretching
from job_run import SUPERVISOR, Job

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.storage.board import Board
from torchtitan_rl_ft.job.chaos import broken_disk, faults
from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(460),
    pytest.mark.skipif(not broken_disk.can_build(), reason="needs cc"),
]

KEYS = """
    --training.steps 2 --rl.eval_prompts 0 --rollout.engines 1
    --rollout.engine_args=--dtype=bfloat16 --export.max_shard_size_gb 1e-4
    --recovery.role_max_restarts 10 --rl.check_reward=false
"""


def weights(folder):
    return {path.name: path.read_bytes() for path in folder.glob("model*")}


def test_the_export_survives_kills_a_signal_and_a_full_disk(tmp_path):
    run, seen = tmp_path / "run", set()

    def attempts():
        return {path.parent for path in run.glob(".export.unfinished/????????/*.safetensors")}

    def next_writer():
        """Wait until a new attempt has its files."""
        job.wait_for(lambda: attempts() - seen, "an export")
        assert not any(folder.exists() for folder in seen)
        seen.update(attempts())
        assert not (run / "export").exists()
        return [e for e in job.events(Kind.PHASE) if e.phase == "export"][-1].name.partition(".")[0]

    with Job(run) as job:
        stretching.prepare(job)
        with stretching.stretched(run, export=30):
            job.start(*KEYS.split())
            assert faults.kill(job.process_of(next_writer()), whole_tree=True)
            next_writer()
            assert faults.kill(job.process_of("rollout"), whole_tree=True)
            next_writer()
            job.processes[SUPERVISOR].send_signal(signal.SIGTERM)
            assert job.end() == ExitCode.REQUEUE, job.story()
        assert not (run / "export").exists()
        with stretching.stretched(run, export=30):
            job.start(*KEYS.split(), "--chaos.enable")  # for the broken disk; it starts cold
            next_writer()
            with broken_disk.broken(job.folder, run / ".export.unfinished", "ENOSPC"):
                job.wait_for(lambda: ".unfinished" in Board.of(run).state().cause, "a pause")
                assert attempts() <= seen
        assert job.end() == 0, job.story()
        assert job.audit().problems == [] and job.audit().superseded == 0
    export_checkpoint(run, tmp_path / "out")
    assert weights(run / "export") == weights(tmp_path / "out")
    assert len(weights(run / "export")) > 2
    assert not [name for name in os.listdir(run) if name.startswith(".export")]


def test_a_kill_of_rollout_during_the_last_save_repeats_no_export(tmp_path):
    """The trainers have been told to exit by then, so none would write it."""
    run = tmp_path / "run"
    with Job(run) as job:
        stretching.prepare(job)
        with stretching.stretched(run, save=10):
            job.start(*KEYS.split())
            job.wait_for(lambda: job.events(Kind.EXIT), "the group that does not save", 200)
            assert faults.kill(job.process_of("rollout"), whole_tree=True)
            assert job.end() == 0, job.story()
        assert job.attempts("rollout") == 2 and not any(
            "export" in e.cause for e in job.events(Kind.WARN)
        )
        assert [e.phase for e in job.events(Kind.PHASE)].count("export") == 1
    export_checkpoint(run, tmp_path / "out")
    assert weights(run / "export") == weights(tmp_path / "out")


def test_a_job_fails_until_it_has_each_model_that_it_asks_for(tmp_path):
    run, copy = tmp_path / "run", tmp_path / "run/checkpoint/hf-step-2"
    keys = """--training.steps 2 --rl.eval_prompts 0 --rollout.engines 1 --rollout.retain_ttl 0
        --fault_tolerance.replica_groups 1 --rl.check_reward=false --checkpoint.last_save_in_hf"""
    with Job(run) as job:
        job.start(*keys.split())
        job.wait_for(lambda: job.events(Kind.READY), "a role")
        for taken in (run / "export", copy):
            taken.mkdir(parents=True)
            (taken / "mine.txt").touch()
        assert job.end() == ExitCode.FAILED and "final export has failed" in job.err(), job.story()
        shutil.rmtree(run / "export")
        job.start(*keys.split())
        assert job.end() == ExitCode.FAILED and f"{copy} was not written" in job.err(), job.story()
        shutil.rmtree(copy)
        export_checkpoint(run, copy)
        job.start(*keys.split())
        assert job.end() == 0, job.story()
    assert weights(run / "export") and weights(copy)
