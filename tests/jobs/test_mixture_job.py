"""A real job on a mixture loses its roles and then the whole job, and ends like one left alone."""

import json

import pytest
from data_files import jsonl, write
from job_run import WAIT_S, Job
from kept_responses import trained_responses
from weight_distance import load_weights, share_of_update

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

STEPS = 6
REWARDS = """
import pathlib, time

def starts(completions, first, trainer_state, **_):
    hold = pathlib.Path(HOLD.format(trainer_state.global_step))
    while hold.exists():
        hold.with_suffix(".held").touch()
        time.sleep(0.05)
    return [float(digit in text) for text, digit in zip(completions, first)]

def long(prompt, response):
    return 10.0 + len(set(response.text) & set(prompt.answer))
"""
JOB = f"""
training.steps = {STEPS}
optimizer.lr = 1e-3
checkpoint.interval = 2
job.layout = "manual"
fault_tolerance.replica_groups = 1
rollout = {{engines = 1, max_response_tokens = 8, retain_ttl = 0}}
[rl]
groups_per_step = 4
samples_per_prompt = 4
check_reward = false  # it would wait for the hold too
reward_timeout_s = {WAIT_S}
[[data.sets]]
name = "a"
path = "a.jsonl"
weight = 3
reward = "r.py:starts"
[[data.sets]]
name = "b"
path = "b.csv"
weight = 1
reward = "r.py:long"
prompt_key = "x"
answer_key = "y"
"""


def run(folder, disturb):
    write(
        folder / "a.jsonl", jsonl(*({"prompt": f"{n}>", "first": str(n)[1]} for n in range(10, 22)))
    )
    write(folder / "b.csv", "x,y\n" + "".join(f"{n}>,{n}\n" for n in range(300, 340)))
    write(folder / "r.py", REWARDS.replace("HOLD", repr(f"{folder}/hold-{{}}")))
    with Job(folder / "run") as job:
        job.config = str(write(folder / "job.toml", JOB))
        disturb(job)
        assert job.end() == 0, job.story()
        job.assert_whole()
    return job


def kill(job):
    folder = job.folder.path.parent
    holds = [write(folder / f"hold-{step}", "") for step in (1, 3, 5)]
    job.start()
    for hold, victims in zip(holds, (["rollout"], ["trainer-0", "engine-0"], []), strict=True):
        job.wait_for(hold.with_suffix(".held").exists, f"a reward call at {hold.name}")
        if victims:
            job.strike(*victims)
        else:
            job.kill()
            job.kill_the_rest()
        hold.unlink()
    job.start()


def test_kills_change_no_batch_and_no_bit_of_the_weights(tmp_path):
    calm, killed = run(tmp_path / "calm", Job.start), run(tmp_path / "killed", kill)
    assert trained_responses(killed.folder) == trained_responses(calm.folder)
    folders = calm.folder.path / "model", calm.folder.path / "export", killed.folder.path / "export"
    assert share_of_update(*map(load_weights, folders)) == 0

    for row in killed.metrics():
        assert (row["sets/a/prompts"], row["sets/b/prompts"]) == (3, 1)
        assert row["sets/a/accuracy"] == row["sets/a/reward/mean"] == row["rewards/starts/mean"]
        assert row["sets/b/reward/mean"] >= 10 and "sets/b/accuracy" not in row
    assert row["eval/sets/a/reward/mean"] <= 1 and row["eval/sets/b/reward/mean"] >= 10
    assert "data sets  a  reward " in killed.out() + killed.err()

    def command(*words):
        done = killed.command(words[0], str(killed.folder.path), *words[1:], "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    report = command("report")
    assert {name: each["prompts"] for name, each in report["data_sets"].items()} == {
        "a": 18,
        "b": 6,
    }
    assert [r["set"] for r in command("samples", "--set", "b")] == ["b"] * 4
    (tmp_path / "killed/b.csv").unlink()  # `eval` reads the job's copy
    scored = command("eval", "--rl.eval_temperature=0")["sets"]
    assert {name: each["prompts"] for name, each in scored.items()} == {"a": 1, "b": 4}
    assert scored["b"]["reward/mean"] == row["eval/sets/b/reward/mean"]
