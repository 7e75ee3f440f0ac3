"""A real job with a user's time limits meets hangs, and long work on a busy host."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys

import httpx
import pytest
import stretching
from job_run import Job

from torchtitan_rl_ft.base.events.log import Kind

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

JOB = """
job.layout = "manual"
data = {path = "rows.jsonl", eval_fraction = 0}
rl = {reward = "token_rewards:graded_reward", groups_per_step = 6}
rollout = {engines = 1, max_prompt_tokens = 16, max_response_tokens = 8, retain_ttl = 0}
training = {steps = 100000, seq_len = 32, local_batch_size = 1}
optimizer = {lr = 1e-6}
checkpoint = {enable = true, interval = 2}
fault_tolerance = {enable = true, replica_groups = 2, ranks_per_group = 2}
"""
LONG_S = 25  # the shortest limit is 15 s


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    home = tmp_path_factory.mktemp("hangs")
    rows = (json.dumps({"prompt": f"{n} =", "answer": "1"}) for n in range(100))
    (home / "rows.jsonl").write_text("\n".join(rows))
    (home / "job.toml").write_text(JOB)
    with Job(home / "run") as job:
        job.config = str(home / "job.toml")
        stretching.prepare(job)
        job.start()
        train(job, 6)
        yield job
        assert not job.audit().problems


def train(job, steps=3):
    job.wait_event(
        Kind.COMMIT, len(job.events(Kind.COMMIT, participants=2)) + steps, participants=2
    )


def health(job, query=""):
    url, token = re.search(r"status page: (.+)/#token=(\w+)", job.out() + job.err()).groups()
    key = {"Authorization": f"Bearer {token}"}
    return httpx.get(f"{url}/health{query}", headers=key, trust_env=False)


@pytest.mark.parametrize(
    ("work", "ranks", "who"),
    [
        pytest.param("compute", ["1.1"], "trainer-1 rank 1", marks=pytest.mark.ci),
        ("generate", [], "engine-0 scheduler"),
        (None, [], "rollout"),
    ],
)
def test_a_hang_is_shown_named_and_mended(job, work, ranks, who):
    name, exits = who.split()[0], len(job.events(Kind.EXIT))
    if work is None:
        os.kill(job.process_of(name).pid, signal.SIGSTOP)
    with stretching.stretched(job.folder.path, *ranks, **({work: 1e6} if work else {})):
        job.wait_for(lambda: health(job, "?strict").status_code == 503, "the stall")
        answer = health(job)
    assert answer.status_code == 200 and answer.json()["state"] == "stalled"
    assert answer.json()["reason"].startswith(who)
    job.wait_event(Kind.FAULT, subject=name, limit_of="learned")
    train(job)
    (fault,) = job.events(Kind.FAULT, subject=name, limit_of="learned")
    assert fault.cause.startswith(f"{who} at ") and " or " not in fault.cause
    assert work is None or " in _delay: " in fault.cause
    assert f"stall: {who}" in job.out() + job.err()
    logs = "".join(log.read_text() for log in job.folder.path.glob(f"logs/{name}*/*"))
    assert logs.count("Current thread 0x") == 1 + len(ranks)
    assert [e.data["subject"] for e in job.events(Kind.EXIT)[exits:]] == [name]
    assert health(job, "?strict").status_code == 200
    job.assert_whole()


@pytest.mark.parametrize(
    ("work", "seconds", "until"),
    [
        ("generate", LONG_S / 8, Kind.SEAL),
        ("compute", LONG_S, Kind.COMMIT),
        ("save", LONG_S, Kind.CHECKPOINT),
    ],
)
def test_long_work_restarts_nothing_while_all_cores_are_taken(job, work, seconds, until):
    before, seen = job.events(Kind.EXIT), len(job.events(until))

    def was_long():
        times = [e.mono_s for e in job.events(until)[seen - 1 :]]
        return any(b - a > 0.8 * LONG_S for a, b in zip(times, times[1:], strict=False))

    with contextlib.ExitStack() as stack, stretching.stretched(job.folder.path, **{work: seconds}):
        for _ in os.sched_getaffinity(0):
            hog = subprocess.Popen([sys.executable, "-c", "while True: pass"])
            stack.callback(stack.enter_context(hog).kill)
        job.wait_for(was_long, f"a late {until} event", 200)
    train(job)
    assert job.events(Kind.EXIT) == before, job.story()
    job.assert_whole()
