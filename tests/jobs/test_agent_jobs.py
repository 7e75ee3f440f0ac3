"""Real jobs of agents and of other libraries' environments, each with a kill."""

import json
import math
import os
import signal
from collections import defaultdict
from urllib.parse import urlsplit

import pytest
from episode_job import Episodes
from job_run import FAKES, Job
from openenv_process import serve
from optional_libraries import INSTALL_S, NO_SERVICES, agent_frameworks
from sample_digests import DUMPS
from tool_models import call_text

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.models.tiny import TinySpec
from torchtitan_rl_ft.rollout.dumps import load_dump

pytestmark = [pytest.mark.extended, pytest.mark.timeout(INSTALL_S + 600)]


# An `openai` agent, and environments ----------------------------------------------------

CODE = """
import contextlib, os, pathlib, signal

def kill_one_worker():
    with contextlib.suppress(FileExistsError):
        pathlib.Path(__file__).with_name("killed").touch(exist_ok=False)
        os.kill(os.getpid(), signal.SIGKILL)

async def length(trace):
    kill_one_worker()
    return len(trace.last_reply)
"""

# The client imports its resources at their first use, which would be in every worker.
OPENAI = """
import openai.resources
from mine import kill_one_worker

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
"""

SIMULATED_USER = """
import openai.resources
from mine import kill_one_worker

def play(base_url, api_key, model, seed):
    create = openai.OpenAI(base_url=base_url, api_key=api_key, timeout=None).chat.completions.create
    messages, spoken = [{"role": "user", "content": str(seed % 100)}], 0
    for turn in range(2):
        said = create(model="user", messages=messages[:1], max_tokens=6, stop="99")
        spoken += said.usage.completion_tokens
        if turn:
            kill_one_worker()
        messages.append({"role": "user", "content": said.choices[0].message.content})
        messages.append(create(model=model, messages=messages, max_tokens=8).choices[0].message)
    return {"score": len(messages[-1].content), "spoken": spoken}
"""


def replayed_turns(job, keys, *flags):
    (job.folder.path.parent / "mine.py").write_text(CODE)
    Episodes(job, {"training.steps": 2, "fault_tolerance.replica_groups": 1} | keys).start(
        *flags
    ).finish()
    [recovery] = [event.data for event in job.events(Kind.PARTIAL) if event.phase == "recover"]
    assert recovery["recovery"] == "replay"
    assert job.left(within_s=10) == []
    return recovery["turns"]


@pytest.mark.ci
def test_an_openai_agent(tmp_path):
    (tmp_path / "chatting.py").write_text(OPENAI)
    with Job(tmp_path / "run") as job:
        assert replayed_turns(job, {"environment.agent": "chatting.py:play"}) == 1


def test_an_agent_with_a_simulated_user(tmp_path):
    (tmp_path / "chatting.py").write_text(SIMULATED_USER)
    groups = [
        {"name": "main"},
        {"name": "user", "role": "frozen", "model": str(tmp_path / "model")},
    ]
    with Job(tmp_path / "run") as job:
        keys = {"environment.agent": "chatting.py:play", "rollout.engines": None}
        assert replayed_turns(job, keys, "--rollout.groups", json.dumps(groups)) == 0
        assert all(2 <= row["rewards/environment/spoken"] <= 12 for row in job.metrics())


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


# An agent of a framework, which loses a worker and then rollout -------------------------

STEPS, GROUPS, SAMPLES = 3, 2, 4
PENS = call_text("count", item="pens")

# In the job's own environment, these variables would make it start cold.
FRAMED = """
import os
os.environ.update({})

import openai.resources
from {} import play
"""


def framework_job(job, framework, agents, calls):
    job.import_from(FAKES / "frameworks")
    (job.folder.path.parent / "framed.py").write_text(FRAMED.format(NO_SERVICES, framework))
    keys = {
        "environment.agent": "framed.py:play",
        "environment.python": agent_frameworks(),
        "environment.options": json.dumps({"names": agents}),
        "environment.max_turns": 6,
        "environment.error_reward": "lowest",  # these agents catch no error at a limit
        "environment.max_reply_tokens": 64,
        "data.path": "rows.jsonl",
        "fault_tolerance.replica_groups": 1,
        "training.steps": STEPS,
        "training.seq_len": 768,
        "optimizer.lr": 1e-4,
        "rl.groups_per_step": GROUPS,
        "rollout.max_prompt_tokens": 256,
        "rollout.max_response_tokens": 512,
    }
    return Episodes(job, keys, calls=calls, call_logit=3.2, spec=TinySpec(max_positions=1024))


def train(folder, framework, agents, calls):
    """Both kills hit an episode in its second tool call, when it has several rows. Returns the
    prompts of the rows that had an advantage and opened a later conversation, as text."""
    with Job(folder / "run") as job:
        episodes, gates = framework_job(job, framework, agents, calls), folder / "calls"

        def held(step):
            job.wait_for(lambda: [*gates.glob(f"held-{step}-*")], "a second call", timeout_s=300)
            return int(next(gates.glob(f"held-{step}-*")).name.rpartition("-")[2])

        for step in (0, 1):
            (gates / f"hold-{step}").touch()
        episodes.start()
        os.kill(held(0), signal.SIGKILL)
        held(1)
        job.strike("rollout")
        episodes.finish()
        assert job.left(within_s=10) == []

    recoveries = [event.data for event in job.events(Kind.PARTIAL) if event.phase == "recover"]
    assert {each["recovery"] for each in recoveries} == {"replay"}
    assert {each["lost_worker"] for each in recoveries if each["turns"]} == {True, False}
    assert all(row["grad_norm"] > 0 for row in job.metrics())

    trained = defaultdict(list)
    for step in range(1, STEPS + 1):
        for row in load_dump(job.folder.path / DUMPS[1].format(rollout_id=step)).samples():
            assert math.isfinite(row.reward) and any(row.mask)
            trained[row.group_id, row.episode].append(row)
    lines = map(json.loads, job.folder.transcripts.read_text().splitlines())
    played = {(episode["group"], episode["sample"]): episode for episode in lines}
    assert played.keys() == trained.keys() and len(played) == STEPS * GROUPS * SAMPLES
    assert not any(episode["dropped"] or episode["restarts"] for episode in played.values())
    assert sum(each["recoveries"] for each in played.values() if each["rows"]) >= 2
    return [
        "\n".join(message["content"] for message in episode["rows"][row.row]["prompt"])
        for key, episode in played.items()
        for row in trained[key][1:]
        if row.advantage and "continues" not in episode["rows"][row.row]
    ]


def test_the_agents_sdk_with_a_handoff(tmp_path):
    calls = PENS, call_text("transfer_to_clerk")
    prompts = train(tmp_path, "with_agents_sdk", ["handoff"], calls)
    assert prompts and all(text.startswith("You are the clerk.") for text in prompts)
