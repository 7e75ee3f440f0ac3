"""Real jobs that lose their host with its disk, and continue from a real S3 server."""

import shutil
import signal
import time

import pytest
from gated_job import STEPS, GatedJob
from job_run import COMMAND
from s3_server import SECRET, URL, S3Server

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.job.mirror.manifest import Manifests, block_name
from torchtitan_rl_ft.job.mirror.store import Store
from torchtitan_rl_ft.models.tiny import make_tiny_model

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

SMALL = """
    --fault_tolerance.replica_groups 1 --rollout.engines 1 --rollout.retain_ttl 0
    --rollout.max_response_tokens 8 --rl.eval_prompts 2 --checkpoint.keep_latest_k 2
"""
MIRRORED = f"{SMALL} --checkpoint.mirror {URL}"


@pytest.fixture
def server(tmp_path, monkeypatch):
    with S3Server(tmp_path / "s3", monkeypatch) as server:
        yield server


def start(job, until_step=STEPS + 1):
    job.allow_half_of(until_step)
    return job.start(*job.keys)


def result(job):
    assert job.end(timeout_s=300) == 0 and job.audit().ok, job.story()
    job.assert_whole()
    rewards = {row["step"]: row["reward/mean"] for row in job.metrics()}
    return rewards, job.audit().counts, exported(job.folder.path)


def exported(folder):
    weights = [path.read_bytes() for path in sorted(folder.glob("export*/*.safetensors"))]
    assert weights
    return weights


def test_a_host_that_is_lost_in_mid_upload_leaves_no_trace(tmp_path, server):
    with GatedJob(tmp_path / "calm", SMALL) as job:
        expected = result(start(job))

    with GatedJob(tmp_path / "lost", MIRRORED) as job:
        start(job, until_step=5).wait_step(4)
        job.wait_for(
            lambda: ("hold", 3) in [(e.phase, e.step) for e in job.events(Kind.MIRROR)],
            "the upload",
        )
        server.freeze()
        manifests, blocks = (set(server.files.glob(each)) for each in ("manifest-*", "blocks/*"))
        job.allow_half_of(8)
        job.wait_step(7)
        status = job.command("status", str(job.folder.path)).stdout
        assert "holds step 3, 3 steps behind the newest checkpoint" in status
        secret, supervisor = job.session.secret(), job.processes["supervisor"]

        def has_new_block():
            """Client and server take turns, so the upload advances by one answer at most."""
            supervisor.send_signal(signal.SIGSTOP)
            server.thaw()
            time.sleep(0.1)
            server.freeze()
            supervisor.send_signal(signal.SIGCONT)
            return set(server.files.glob("blocks/*")) - blocks

        job.wait_for(has_new_block, "a part of the next upload")
        for each in process.freeze([ProcessId.of(supervisor.pid), *job.alive()]):
            process.kill(each)
        job.wait_for_none_alive(30)
    shutil.rmtree(tmp_path / "lost")
    assert set(server.files.glob("manifest-*")) == manifests
    stored = b"".join(path.read_bytes() for path in server.files.rglob("*") if path.is_file())
    assert secret.encode() not in stored and SECRET.encode() not in stored
    server.thaw()

    with GatedJob(tmp_path / "new", MIRRORED) as job:
        assert result(start(job)) == expected
        assert job.events(Kind.RESTORE)[-1].step == 3 and "resuming with" not in job.err()
    assert exported(server.files) == expected[-1]
    assert len(list(server.files.glob("manifest-*"))) == 1


def test_a_preempted_and_a_complete_lora_run_with_episodes_come_back(tmp_path, server):
    keys = f"""{MIRRORED} --lora.rank 4 --environment.factory gated_task:Sums --training.steps 5
        --environment.workers 2 --rollout.max_response_tokens 20 --rollout.stop_token_ids [4,5,6,7]
        --checkpoint.async_mode async
    """
    with GatedJob(host := tmp_path / "host", keys) as job:
        start(job, until_step=3).wait_step(2)
        job.processes["supervisor"].terminate()
        assert job.end() == 75, job.story()
    shutil.rmtree(host)

    with GatedJob(host, keys) as job:
        rewards, _, weights = result(start(job))
        assert list(rewards) == [1, 2, 3, 4, 5] and len(weights) == 2
        assert job.events(Kind.RESTORE)[-1].step == 2
        assert "0; no restarts" in job.command("status", str(job.folder.path)).stdout
    shutil.rmtree(host)

    with GatedJob(host, keys) as job:
        assert start(job).end() == 0 and "this job trains nothing" in job.err(), job.story()
        assert exported(job.folder.path) == exported(server.files) == weights


def test_an_async_run_of_a_hub_model_goes_back_on_an_empty_machine(tmp_path, server, monkeypatch):
    cached = tmp_path / "hub/models--acme--tiny"
    make_tiny_model(cached / "snapshots" / ("a" * 40), 0)
    (cached / "refs").mkdir()
    (cached / "refs/main").write_text("a" * 40)
    monkeypatch.setenv("HF_HUB_CACHE", str(cached.parent))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    keys = f"""{MIRRORED} --model.hf_assets_path acme/tiny --model.flavor hf --lora.rank 4
        --rl.mode async --rl.max_policy_age 1
        --checkpoint.interval 2 --recovery.keep_every_nth_checkpoint 1
    """

    def succeeds(*words):
        done = job.command(*map(str, words))
        assert done.returncode == 0, done.stderr
        return done.stdout

    with GatedJob(host := tmp_path / "host", keys) as job:
        *_, first = result(start(job, until_step=99))
    shutil.rmtree(host)
    (cached / "refs/main").write_text("b" * 40)
    files = Manifests(Store(URL)).newest.files
    assert "model/hub.json" in files and "model/model.safetensors" not in files
    Store(URL).remove(block_name(files[f"{log}.jsonl"].blocks[0]) for log in ("events", "metrics"))

    changed = f"{keys} --training.steps 6 --optimizer.lr 1e-4 --recovery.allow_changes"
    with GatedJob(host, changed) as job:
        assert "2, 4, 6, 8, 10" in succeeds("download", URL, tmp_path / "look")
        succeeds("export", tmp_path / "look", tmp_path / "out/export")
        assert exported(tmp_path / "out")[0] in first
        succeeds("download", URL, job.folder.path, "--step", 4)
        *_, second = result(start(job, until_step=99))
        assert job.events(Kind.RESTORE)[-1].step == 4
    assert sorted(exported(server.files)) == sorted(first + second)
    shutil.rmtree(host)

    with GatedJob(host, keys) as job:
        succeeds("download", URL, job.folder.path)
        command = succeeds("rollback", job.folder.path, "--to-step", 2).splitlines()[-1].split()[2:]
        job.allow_half_of(99)
        job.spawn("supervisor", *COMMAND, *command)
        assert result(job)[-1] == exported(server.files)
        assert job.events(Kind.RESTORE)[-1].step == 2
