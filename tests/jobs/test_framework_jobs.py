"""Agents of three frameworks train in real jobs that lose a worker, and then rollout."""

import json
import math
import os
import signal
from collections import defaultdict

import pytest
from episode_job import Episodes
from job_run import FAKES, Job
from optional_libraries import INSTALL_S, NO_SERVICES, agent_frameworks
from sample_digests import DUMPS
from tool_models import call_text

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.models.tiny import TinySpec
from torchtitan_rl_ft.rollout.dumps import load_dump

pytestmark = [pytest.mark.extended, pytest.mark.timeout(INSTALL_S + 600)]

STEPS, GROUPS, SAMPLES = 3, 2, 4
PENS = call_text("count", item="pens")


def prepare(job, framework, agents, calls):
    keys = {
        "environment.agent": f"{FAKES}/frameworks/{framework}.py:play",
        "environment.python": agent_frameworks(),
        "environment.options": json.dumps({"names": agents}),
        "environment.max_turns": 6,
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
    job.env |= NO_SERVICES
    return Episodes(job, keys, calls=calls, call_logit=3.2, spec=TinySpec(max_positions=1024))


def train(folder, framework, agents, calls):
    """Both kills hit an episode in its second tool call, when it has several rows. Returns the
    prompts of the rows that had an advantage and were not their episode's first, as text."""
    with Job(folder / "run") as job:
        episodes, gates = prepare(job, framework, agents, calls), folder / "calls"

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
        if row.advantage
    ]


def test_the_agents_sdk_with_a_handoff(tmp_path):
    calls = PENS, call_text("transfer_to_clerk")
    prompts = train(tmp_path, "with_agents_sdk", ["handoff"], calls)
    assert prompts and all(text.startswith("You are the clerk.") for text in prompts)


def test_langgraph_with_summaries(tmp_path):
    calls = PENS, "Let me see." + PENS
    prompts = train(tmp_path, "with_langgraph", ["summary_node", "summary_middleware"], calls)
    writing = "Summarize the conversation.", "Messages to summarize"
    reading = "The summary: ", "Here is a summary of the conversation"
    for part in (*writing, *reading):
        assert any(part in text for text in prompts), part


def test_the_code_agent_of_smolagents(tmp_path):
    calls = '<code>print(count("pens"))</code>', "<code>final_answer(7)</code>"
    prompts = train(tmp_path, "with_smolagents", ["code"], calls)
    assert any("Execution logs:\n7" in text for text in prompts)


def test_the_tool_calling_agent_of_smolagents(tmp_path):
    calls = PENS, call_text("final_answer", answer="7")
    prompts = train(tmp_path, "with_smolagents", ["tool_calling"], calls)
    assert any("Observation:\n7" in text for text in prompts)
