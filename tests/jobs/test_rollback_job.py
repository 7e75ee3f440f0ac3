"""A run goes back, in place and in a copy, and ends as if nothing had happened."""

import shlex
import shutil

import pytest
from job_run import COMMAND, SUPERVISOR, Job
from kept_responses import trained_responses
from sample_digests import sample_digests
from upgrade.harness import Workspace
from upgrade.releases import THIRD

from torchtitan_rl_ft.base.events.log import Kind

pytestmark = [pytest.mark.extended, pytest.mark.timeout(480)]

STEPS = 12
KEYS = (
    f"--training.steps {STEPS} --checkpoint.interval 2 --checkpoint.keep_latest_k 2 "
    "--recovery.keep_every_nth_checkpoint 2 --fault_tolerance.min_replica_size 2 "
    "--rollout.engines 1 --rollout.retain_ttl 0 --rollout.session_id named --rl.eval_interval 3 "
    "--rl.eval_prompts 8 --export.best --rl.filter skipping:keep "
    "--rollout.save_debug_rollout_data rollouts/{rollout_id}.safetensors"
)


def result(job):
    run = job.folder.path
    assert job.end() == 0 and job.audit().ok, job.story()
    job.assert_whole()
    assert not job.events(Kind.RESTART), job.story()
    rows = {row["step"]: row for row in job.metrics()}
    figures = [
        (r["reward/mean"], r["eval/reward/mean"], r["dropped_groups"]) for r in rows.values()
    ]
    weights = [path.read_bytes() for path in sorted(run.glob("export/*.safetensors"))]
    assert weights and list(rows) == list(range(1, STEPS + 1))
    responses = trained_responses(job.folder)
    return figures, job.audit().counts, sample_digests(run, STEPS), weights, responses


def continue_after(job, *words):
    done = job.command("rollback", *map(str, words))
    assert done.returncode == 0, done.stderr
    assert not job.folder.export.exists()
    assert len(list(job.folder.responses.glob("*.jsonl"))) == words[2]
    job.spawn(SUPERVISOR, *COMMAND, *shlex.split(done.stdout.splitlines()[-1])[2:])


def saved_steps(job):
    return sorted(int(p.name.split("-")[1]) for p in job.folder.path.glob("checkpoint/step-*"))


def test_a_rolled_back_run_ends_with_the_same_weights(tmp_path):
    (tmp_path / "skipping.py").write_text(
        "def keep(prompt, rewards):\n    return None if prompt.index % 5 else 'fifth'\n"
    )
    with Job(tmp_path / "run") as job, Job(tmp_path / "copy") as copy:
        for each in (job, copy):
            each.import_from(tmp_path)
        run = job.folder.path
        expected = result(job.start(*KEYS.split(), f"--checkpoint.folder={run / 'checkpoint'}"))
        assert saved_steps(job) == [4, 8, 10, 12] and job.audit().counts["dropped"]
        assert len(list(run.glob("journal/batches/*"))) == 2
        refused = job.command("rollback", str(run), "--to-step", "6")
        assert "Possible steps: 0, 4, 8, 10 to 12" in refused.stderr

        before = {path: path.stat().st_mtime_ns for path in run.rglob("*")}
        continue_after(copy, run, "--to-step", 11, "--into", copy.folder.path)
        assert result(copy) == expected
        assert {path: path.stat().st_mtime_ns for path in run.rglob("*")} == before

        continue_after(job, run, "--to-step", 4)
        assert result(job) == expected
        assert saved_steps(job) == [4, 8, 10, 12] and len(job.metrics()) == STEPS


def test_a_copy_of_released_episodes_trains_the_same_prompts_with_a_mended_reward(tmp_path):
    def trained(work):
        groups = work.json("report", "run", "--ledger")["groups"]
        return [group["key"] for group in groups if group["state"] == "trained"]

    (tmp_path / "copy").mkdir()
    (tmp_path / "mended.py").write_text(
        "def reward(completions, **_):\n    return [70.0] * len(completions)\n"
    )
    original = Workspace(tmp_path, THIRD).restore()
    prompts = trained(original)
    before = {path: path.stat().st_mtime_ns for path in original.run.rglob("*")}
    with Workspace(tmp_path / "copy", THIRD) as work:
        work.env = original.env
        (work.path / "model").symlink_to(tmp_path / "model")
        shutil.copytree(original.run, work.run)
        command = shlex.split(work.output("rollback", "run", "--to-step", 4).splitlines()[-1])[2:]
        keys = "--training.steps 8 --rl.mode async --rollout.retain_ttl 0 --rl.reward mended:reward"
        keys += " --rl.max_policy_age 1 --recovery.allow_changes"
        work.start(
            *command, *keys.split(), "--checkpoint.interval=1", "--checkpoint.keep_latest_k=2"
        )
        assert work.exit_code() == 0, work.log()
        assert trained(work)[: len(prompts)] == prompts
        assert [row["reward/mean"] > 60 for row in work.metrics()] == [False] * 4 + [True] * 4
        assert not list(work.run.glob("checkpoint/step-4-*"))
    assert {path: path.stat().st_mtime_ns for path in original.run.rglob("*")} == before
    assert (original.sessions / "released").exists()
