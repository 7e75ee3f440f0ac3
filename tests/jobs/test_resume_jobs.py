"""Real jobs resume with other keys or in another layout, and lose no prompt."""

import collections
import os
import sqlite3
import time
from contextlib import closing

import pytest
from episode_job import Episodes
from job_run import FAKES, Job
from logged_tools import FREE
from memory_limit import CgroupsForbidden, out_of_memory

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.events.metric_rows import committed_rows
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.journal.read_only import read_journal

pytestmark = [pytest.mark.extended, pytest.mark.timeout(480)]

# Keys that contradict the journal's samples -----------------------------------------------

ALLOW = "--recovery.allow_changes"


def assert_each_prompt_trained_once(job, prompts):
    audit = job.audit()
    assert not audit.problems and not audit.dropped
    with read_journal(job.folder.journal) as rows:
        keys = list(rows("SELECT key, state FROM all_groups"))
    trained = sorted(key for key, state in keys if state == "sealed")
    assert trained == sorted({key for key, _ in keys}) and len(trained) == prompts
    assert "are generated and scored again" in job.err()
    job.assert_whole()


def test_a_lost_sandbox_ends_the_job_which_resumes_at_another_temperature(tmp_path):
    keys = {
        "environment.factory": "logged_tools.py:Remote",
        "fault_tolerance.replica_groups": 1,
        "checkpoint.interval": 2,
        "training.steps": 4,
        "rollout.retain_ttl": 0,
    }
    with Job(tmp_path / "run") as job:
        episodes, calls = Episodes(job, keys), job.folder.path.parent / "calls"
        (calls / "all").write_bytes(bytes(FREE))
        episodes.start("--environment.outage_timeout_s=3")
        job.wait_event(Kind.ACCEPT, 15)
        (calls / "down").touch()
        (calls / "go").touch()
        assert job.end() == ExitCode.FAILED and "scored for 3 s" in job.err(), job.story()
        assert job.step() == 3 and not job.audit().dropped
        episodes.start("--rollout.temperature=0.7")
        job.wait_for(lambda: "The job tries again for up to" in job.out(), "the constructor's wait")
        (calls / "down").unlink()
        episodes.finish()
        assert_each_prompt_trained_once(job, 16)


def test_a_killed_job_resumes_with_a_shorter_seq_len(tmp_path):
    keys = ["--rollout.engines=1", "--fault_tolerance.replica_groups=1", "--rl.mode=async"]
    keys += ["--rl.max_policy_age=2", "--training.steps=12", "--checkpoint.interval=100"]
    keys += ["--rollout.retain_ttl=0"]
    shorter = [*keys, "--training.seq_len=24", "--rollout.max_response_tokens=4"]
    with Job(tmp_path / "run") as job:
        job.start(*keys, "--training.seq_len=64", "--rollout.max_response_tokens=48").wait_step(2)
        job.kill()
        job.wait_for_none_alive(60)
        assert job.start(*shorter).end() == ExitCode.CONFIG
        assert "belongs to another command" in job.err() and ALLOW.lstrip("-") in job.err()
        assert job.start(*shorter, ALLOW).end() == 0, job.story()
        assert job.audit().superseded >= 2
        assert_each_prompt_trained_once(job, 48)


def test_kept_engines_sample_again_from_the_checkpoint_after_an_edit_of_the_reward(tmp_path):
    reward = "def score(completions, **_): return [{} + i % 2 for i in range(len(completions))]"
    (tmp_path / "reward.py").write_text(reward.format(0))
    keys = ["--rollout.engines=1", "--fault_tolerance.replica_groups=1", "--rl.eval_prompts=0"]
    keys += [f"--rl.reward={tmp_path}/reward.py:score", "--checkpoint.interval=1000"]
    keys += ["--checkpoint.enable_first_step_checkpoint"]
    with Job(tmp_path / "run") as job:
        job.start(*keys, "--training.steps=999").wait_step(4)
        job.kill()
        (tmp_path / "reward.py").write_text(reward.format(9))
        assert job.start(*keys, "--training.steps=6").end() == ExitCode.CONFIG
        assert "with another reward" in job.err() and ALLOW.lstrip("-") in job.err()
        assert job.start(*keys, "--training.steps=6", ALLOW).end() == 0, job.story()
        assert job.events(Kind.RUN)[-2].phase == "reattach"
        rewards = [row["reward/mean"] for row in committed_rows(job.metrics())]
        assert rewards == [0.5] + [9.5] * 5
        assert_each_prompt_trained_once(job, 24)
        assert job.folder.path.stat().st_mode & 0o777 == 0o700


CHANGING = """
def score(completions, trainer_state, **_):
    if trainer_state.global_step == {fails_at}:
        raise KeyError("unit")
    return [float(open("base").read()) + i % 2 for i in range(len(completions))]
"""


def test_a_mended_reward_resumes_and_its_input_belongs_to_the_result(tmp_path):
    (reward := tmp_path / "reward.py").write_text(CHANGING.format(fails_at=2))
    keys = ["--rollout.engines=1", "--fault_tolerance.replica_groups=1", "--rl.eval_prompts=0"]
    keys += [f"--rl.reward={reward}:score", "--training.steps=4", "--rl.mode=sync"]
    keys += ["--environment.outage_timeout_s=2", "--rollout.retain_ttl=0"]
    (base := tmp_path / "base").write_text("0")
    with Job(tmp_path / "run") as job:
        assert job.start(*keys).end() == ExitCode.FAILED, job.story()
        assert job.newest_checkpoint() == 2
        reward.write_text(CHANGING.format(fails_at=None))
        assert job.start(*keys).end() == 0 and job.step() == 4, job.story()
        assert job.start(*keys).end() == 0 and "trains nothing" in job.err()
        assert "cannot check" not in job.err()
        base.write_text("5")
        assert job.start(*keys).end() == ExitCode.CONFIG
        assert "score now gives 5 instead of 0" in job.err()
        assert job.start(*keys, "--training.steps=6").end() == ExitCode.CONFIG, job.story()
        assert "To continue from those weights" in job.err() and job.step() == 4


# Another layout trains the same batches, after the kernel has killed the trainers ---------

STEPS, SAMPLES = 16, 4
COUNTED = (
    *("--training.steps", str(STEPS)),
    *("--checkpoint.interval", "6"),
    *("--rl.reward", "counted_reward:reward"),
    *("--rl.eval_prompts", "0"),
    *("--recovery.role_max_restarts", "0"),
)
OTHER_LAYOUT = (
    *("--fault_tolerance.replica_groups", "1"),
    *("--fault_tolerance.ranks_per_group", "2"),
    *("--parallelism.tensor_parallel_degree", "2"),
    *("--training.local_batch_size", "8"),
)


def kill_for_memory(job: Job) -> str:
    """How the trainers died."""
    pids = [job.process_of(f"trainer-{g}").pid for g in (0, 1)]
    try:
        with out_of_memory(pids) as killed:
            job.end(timeout_s=90)
            return f"out of memory, {killed()} killed by the kernel"
    except CgroupsForbidden as e:
        for pid in pids:
            os.kill(pid, 9)
        job.end(timeout_s=90)
        return f"SIGKILL, no memory cgroup here: {e}"


def sealed_groups(job: Job) -> dict[str, int]:
    """Key of each prompt group -> its sealed batch."""
    path = job.folder.journal / "journal.sqlite"
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=10)) as db:
        rows = db.execute("SELECT key, batch_id FROM groups WHERE batch_id IS NOT NULL").fetchall()
    return dict(rows)


def test_after_an_out_of_memory_kill_another_layout_goes_on_with_the_same_batches(tmp_path):
    counted = tmp_path / "rewards"
    with Job(tmp_path / "run") as job:
        job.env["COUNTED_REWARDS"] = str(counted)
        job.import_from(FAKES)
        job.start(*COUNTED)
        job.wait_step(8)
        how = kill_for_memory(job)
        print(f"trainers ended by: {how}")
        assert job.processes["supervisor"].returncode == ExitCode.FAILED, job.story()
        exits = [e for e in job.events(Kind.EXIT) if e.data.get("subject", "").startswith("train")]
        assert all(e.data.get("signal") in (9, "SIGKILL") for e in exits if e.phase == "fault")
        tip, sealed = job.step(), sealed_groups(job)
        digests = {e.data["batch"]: e.data["digest"] for e in job.events(Kind.SEAL)}
        started_mono_s = time.monotonic()
        saved = job.newest_checkpoint()

        job.start(*COUNTED, *OTHER_LAYOUT)
        assert job.end(timeout_s=150) == ExitCode.DONE, job.story()
        job.assert_whole()

        (restored,) = {e.step for e in job.events(Kind.RESTORE)}
        assert restored == saved < tip
        again = [e for e in job.events(Kind.COMMIT) if e.mono_s > started_mono_s]
        assert [e.step for e in again] == list(range(saved + 1, STEPS + 1))
        for event in again:
            if event.step is not None and event.step <= tip:
                assert event.data["batch"] == event.step
                assert event.data["participants"] == 1
        now = {e.data["batch"]: e.data["digest"] for e in job.events(Kind.SEAL)}
        assert digests.items() <= now.items()
        assert len(job.events(Kind.SEAL)) == STEPS
        # Until the batches of before are trained again, nothing is generated and nothing judged.
        at_tip_mono_s = next(e.mono_s for e in again if e.step == len(digests))
        times = [float(line.split()[-1]) for line in counted.read_text().splitlines()]
        accepted = [e.mono_s for e in job.events(Kind.ACCEPT)]
        assert not [t for t in [*times, *accepted] if started_mono_s < t < at_tip_mono_s]
        # Every sample of a batch that was sealed then was judged once, in both jobs together.
        calls = collections.Counter(
            f"{epoch}:{index}"
            for _, epoch, index, _ in map(str.split, counted.read_text().splitlines())
        )
        assert {calls[key] for key in sealed} == {SAMPLES}
        assert job.audit().problems == []
        # The engines of the first job serve the second.
        assert all(job.attempts(f"engine-{slot}") == 1 for slot in (0, 1))
