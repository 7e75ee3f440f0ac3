"""Real jobs of an `openai` agent and of other libraries' environments, each with a kill."""

import json
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from episode_job import Episodes
from job_run import Job
from openenv_process import serve
from optional_libraries import INSTALL_S, interpreter, verifiers

from torchtitan_rl_ft.events.log import Kind

pytestmark = [pytest.mark.extended, pytest.mark.timeout(INSTALL_S + 300)]

CODE = """
import contextlib, os, pathlib, signal

def kill_one_worker():
    with contextlib.suppress(FileExistsError):
        pathlib.Path(__file__).with_name("killed").touch(exist_ok=False)
        os.kill(os.getpid(), signal.SIGKILL)

def play(base_url, api_key, model, seed):
    import openai
    chat = openai.OpenAI(base_url=base_url, api_key=api_key).chat.completions
    messages = [{"role": "user", "content": str(seed % 100)}]
    tools = [{"type": "function", "function": {"name": "add", "parameters": {}}}]
    while True:
        reply = chat.create(model=model, messages=messages, tools=tools).choices[0].message
        if len(messages) > 1:
            kill_one_worker()
        if not reply.tool_calls:
            return len(messages)
        messages.append(reply)
        for call in reply.tool_calls:
            messages.append({"role": "tool", "tool_call_id": call.id, "content": "7"})

async def length(trace):
    kill_one_worker()
    return len(trace.last_reply)
"""

SKYRL = """
from mine import kill_one_worker
from skyrl_gym.envs.base_text_env import BaseTextEnv

class Twice(BaseTextEnv):
    def __init__(self, env_config, extras):
        super().__init__()

    def step(self, action):
        self.turns += 1
        if self.turns == 2:
            kill_one_worker()
        seen = [{"role": "user", "content": "7"}]
        return {"observations": seen, "reward": len(action), "done": self.turns == 2}
"""


def replayed_turns(job, keys):
    (job.folder.path.parent / "mine.py").write_text(CODE)
    Episodes(
        job, {"training.steps": 2, "fault_tolerance.replica_groups": 1} | keys
    ).start().finish()
    [recovery] = [event.data for event in job.events(Kind.PARTIAL) if event.phase == "recover"]
    assert recovery["recovery"] == "replay"
    assert job.left(within_s=10) == []
    return recovery["turns"]


@pytest.mark.ci
def test_an_openai_agent(tmp_path):
    with Job(tmp_path / "run") as job:
        assert replayed_turns(job, {"environment.agent": "mine.py:play"}) == 1


def test_a_verifiers_environment(tmp_path):
    options = {"taskset": {"task": {"rewards": {"length": {"fn": "mine.py:length"}}}}}
    keys = {
        "environment.factory": "verifiers:capitals-taskset",
        "environment.python": verifiers(),
        "environment.options": json.dumps(options),
        "rl.groups_per_step": 1,
        "rl.samples_per_prompt": 2,
    }
    with Job(tmp_path / "run") as job:
        job.import_from(Path(__file__).parents[1] / "support")
        assert replayed_turns(job, keys) == 0


@pytest.mark.ci
def test_a_skyrl_environment(tmp_path):
    (tmp_path / "twice.py").write_text(SKYRL)
    keys = {
        "environment.factory": "skyrl:twice.py:Twice",
        "environment.python": interpreter("games", "textarena==0.7.4", "skyrl-gym==0.4.0"),
        "data.path": "rows.jsonl",
    }
    with Job(tmp_path / "run") as job:
        assert replayed_turns(job, keys) == 1


def test_an_openenv_server_that_is_lost_with_rollout(tmp_path):
    keys = {"training.steps": 4, "fault_tolerance.replica_groups": 1, "rl.groups_per_step": 2}
    keys["rl.check_reward"] = False  # the random model solves no quiz
    with Job(tmp_path / "run") as job:
        with serve(quizzes=16) as url:  # half of the job's
            episodes = Episodes(job, keys | {"environment.factory": f"{url}/quiz"}).start()
            job.wait_step(1)
        job.strike("rollout")
        job.wait_for(
            lambda: any(e.name == "rollout" and e.attempt == 2 for e in job.events(Kind.READY)),
            "rollout without the server",
        )
        assert job.step() < 4
        with serve(urlsplit(url).port):
            episodes.finish()
        played = [json.loads(line) for line in job.folder.transcripts.read_text().splitlines()]
        assert played and not any(episode["error"] for episode in played)
