"""An agent's `stop` and `tool_choice` reach serving and the parser."""

import json

import pytest
from episode_hosts import EpisodeJob

pytestmark = pytest.mark.extended

AGENT = """
import json, pathlib, urllib.request

def play(base_url, api_key, messages):
    tools = [{"type": "function", "function": {"name": "add"}}]
    body = {"messages": messages, "tools": tools} | %r
    headers = {"Authorization": f"Bearer {api_key}"}
    ask = urllib.request.Request(f"{base_url}/chat/completions", json.dumps(body).encode(), headers)
    reply = json.load(urllib.request.urlopen(ask))["choices"][0]["message"]
    pathlib.Path(__file__).with_name("reply").write_text(json.dumps(reply))
    return 1
"""


async def play(folder, **body):
    (folder / "agent.py").write_text(AGENT % body)
    job = EpisodeJob(
        folder,
        environment__agent=f"{folder}/agent.py:play",
        environment__max_turns=2,
        rollout__stop="END",
    )
    del job.keys["environment__factory"]
    await job.batch()
    return job


async def test_a_requests_stop_adds_to_the_jobs(tmp_path):
    job = await play(tmp_path, stop="add", tool_choice="none")
    assert {tuple(request.sampling["stop"]) for request in job.model.requests} == {("END", "add")}
    assert not any(request.stop_in_thinking for request in job.model.requests)
    assert json.loads((tmp_path / "reply").read_text())["content"] == '<tool_call>\n{"name": "'


async def test_the_model_is_told_of_a_missing_call(tmp_path):
    job = await play(tmp_path, stop="<tool_call>", tool_choice="required")
    assert "must call the tool add" in job.codec.response_text(job.model.requests[-1].input_ids)
