"""A real job whose sandbox is away for a minute, and whose grader refuses every third call."""

import itertools
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from job_run import Job

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

STEPS, EPISODES, AWAY_S = 3, 16, 60

TASK = """
import urllib.request

def ask(path):
    try:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(URL + path).close()
    except OSError:
        raise RuntimeError("the request failed") from None

class Task:
    def reset(self, row, seed):
        ask("/open")
        return [{"role": "user", "content": "21>"}], []

    def step(self, message):
        return [], None, True

    def get_reward(self):
        ask("/run")
        return 1

def grade(solution_str):
    ask("/grade")
    return len(set(solution_str))
"""


def test_an_outage_and_a_rate_limit_cost_no_sample_and_repeat_no_finished_call(tmp_path):
    runs, grades, lock = [], itertools.count(), threading.Lock()

    class Service(BaseHTTPRequestHandler):
        def do_GET(self):
            with lock:
                if self.path == "/grade":
                    status = 200 if next(grades) % 3 else 429
                elif len(runs) == EPISODES + 5 and time.monotonic() < runs[-1] + AWAY_S:
                    status = 503
                else:
                    status = 200
                    runs.extend([time.monotonic()] * (self.path == "/run"))
            self.send_response(status)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Service) as server, Job(tmp_path / "run") as job:
        (tmp_path / "task.py").write_text(f"URL = 'http://127.0.0.1:{server.server_port}'{TASK}")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            job.start(
                *("--environment.factory=task.py:Task", "--environment.recovery=abandon"),
                *("--rl.reward=task.py:grade", f"--training.steps={STEPS}", "--rl.eval_prompts=0"),
                *("--rl.groups_per_step=4", "--rl.samples_per_prompt=4", "--rl.mode=sync"),
                *("--rollout.engines=1", "--fault_tolerance.replica_groups=1"),
            )
            assert job.end(timeout_s=300) == 0, job.story()
        finally:
            server.shutdown()
        job.assert_whole()
        assert "environment.factory has been unavailable" in job.out()
        assert len(runs) == STEPS * EPISODES and not job.audit().dropped
        lost = [(row["error_reward/fraction"], row["reward/missing"]) for row in job.metrics()]
        assert lost == [(0, 0)] * STEPS and job.attempts("rollout") == 1
