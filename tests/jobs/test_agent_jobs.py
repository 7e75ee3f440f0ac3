"""Real jobs of an `openai` agent and of a verifiers environment. Each loses a worker."""

import json
from pathlib import Path

import pytest
from episode_job import Episodes
from job_run import Job
from optional_libraries import INSTALL_S, interpreter

from torchtitan_rl_ft.events.log import Kind

pytestmark = pytest.mark.timeout(INSTALL_S + 300)

CODE = """
import contextlib, os, pathlib, signal
import openai

def kill_one_worker():
    with contextlib.suppress(FileExistsError):
        pathlib.Path(__file__).with_name("killed").touch(exist_ok=False)
        os.kill(os.getpid(), signal.SIGKILL)

def play(base_url, api_key, model, seed):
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


def replayed_turns(job, keys):
    (job.folder.path.parent / "mine.py").write_text(CODE)
    Episodes(
        job, {"training.steps": 2, "fault_tolerance.replica_groups": 1} | keys
    ).start().finish()
    [recovery] = [event.data for event in job.events(Kind.PARTIAL) if event.phase == "recover"]
    assert recovery["recovery"] == "replay"
    assert job.left(within_s=10) == []
    return recovery["turns"]


def test_an_openai_agent(tmp_path):
    with Job(tmp_path / "run") as job:
        assert replayed_turns(job, {"environment.agent": "mine.py:play"}) == 1


def test_a_verifiers_environment(tmp_path):
    options = {"taskset": {"task": {"rewards": {"length": {"fn": "mine.py:length"}}}}}
    keys = {
        "environment.factory": "verifiers:capitals-taskset",
        "environment.python": interpreter("verifiers", "verifiers==0.4.0"),
        "environment.options": json.dumps(options),
        "rl.groups_per_step": 1,
        "rl.samples_per_prompt": 2,
    }
    with Job(tmp_path / "run") as job:
        job.import_from(Path(__file__).parents[1] / "support")
        assert replayed_turns(job, keys) == 0
