"""An agent's requests for a frozen group and for token counts, with real workers and a journal."""

import json
import os
import signal

import pytest
from episode_checks import rows
from lost_episodes import never
from support.plain_agents import agent_job
from support.tool_models import call_text, reply_ids, save_tool_model
from waiting import until

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.rollout.serving_client import ServingUnavailable
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.environments import names
from torchtitan_rl_ft.task.plugins import time_limit

GROUPS = """
[[rollout.groups]]
name = "main"
[[rollout.groups]]
name = "customer"
role = "frozen"
model = "customer"
engine_args = ["--context-length=700"]
"""

CONVERSATION = """
def play(base_url, api_key, messages):
    history = []
    for _ in range(2):
        said = chat(base_url, api_key, [user("Complain")], model="customer", temperature=0.5)
        history.append(user(said["content"]))
        history.append(chat(base_url, api_key, history, model="policy"))
    return 1
"""


class Customer:
    """Stands in for ServingClient. No two of its replies are the same."""

    def __init__(self, folder):
        self.codec, self.requests, self.is_away = Codec.of(save_tool_model(folder)), [], False
        self.text, self.refused = "complaint {}", 0

    async def generate(self, request, on_chunks):
        if self.is_away:
            self.refused += 1
            raise ServingUnavailable("no engine")
        self.requests.append(request)
        whole = reply_ids(self.codec, self.text.replace("{}", f"{len(self.requests):02}"))
        ids = whole[: request.sampling["max_new_tokens"]]
        return [Sample(ids, [0.0] * len(ids), [0] * len(ids), "stop" if ids == whole else "length")]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def served_job(folder, source, **keys):
    job = agent_job(folder, source, **keys)
    job.tables, job.frozen = GROUPS, Customer(folder / "customer")
    return job


async def rewards_of(job):
    return (await job.batch()).arrays["rewards"].tolist()


@pytest.mark.parametrize("lost", ["workers", "rollout"])
async def test_replies_are_stored_for_a_replay_and_never_trained(tmp_path, lost):
    job = served_job(tmp_path, CONVERSATION)
    job.model.stalls = lambda request, _: request.request_id.split(".")[-2] == "1"
    async with job.running() as host:
        await until(lambda: job.model.stalled == 3, timeout_s=30)
        if lost == "workers":
            for worker in names.find(job.folder, names.PLAYING):
                os.kill(worker.pid, signal.SIGKILL)
            job.model.stalls = never
            await host.batch(30)
    job.model.stalls = never
    batch, asked = await job.batch(), job.frozen.requests
    assert len(asked) == 3 * 2 and len(job.model.seen) == 3 * 2
    assert {(each.group, each.sampling["temperature"]) for each in asked} == {("customer", 0.5)}
    assert len({each.seeds[0] for each in asked}) == 2  # the group's episodes share them
    for tokens, mask in zip(rows(batch), rows(batch, "loss_mask"), strict=True):
        trained = [token for token, counts in zip(tokens, mask, strict=True) if counts]
        assert job.codec.tokenizer.decode(tokens).count("complaint") == 2
        assert "complaint" not in job.codec.tokenizer.decode(trained)
    lines = RunFolder(tmp_path).transcripts.read_text().splitlines()
    played = [
        (each["turns"], each["recoveries"], each["restarts"]) for each in map(json.loads, lines)
    ]
    assert played == [(2, 1, 0)] * 3


async def test_a_group_gets_tools_and_limits_and_tokens_are_counted(tmp_path):
    source = """
TOOLS = [{"name": "find", "input_schema": {"type": "object"}}]

def play(base_url, api_key, messages):
    def send(route="messages", **body):
        return post(base_url, api_key, route, **{"messages": messages, "tools": TOOLS} | body)

    for model in "customer", "policy":
        reply = send(model=model, stop_sequences=["00"] * (model == "policy"))
        counted = send("messages/count_tokens", model=model)
        assert counted == {"input_tokens": reply["usage"]["input_tokens"]}, (counted, reply)
        assert reply["model"] == model
    assert reply["stop_sequence"] == "00", reply
    (call,) = send(model="customer")["content"]
    assert (call["name"], call["input"], len(call["id"])) == ("find", {"who": "Ann"}, 9), call
    short = send(model="customer", max_tokens=3)
    assert (short["stop_reason"], short["usage"]["output_tokens"]) == ("max_tokens", 3), short
    try:
        send(model="customer", messages=[user("x" * 700)])
    except urllib.error.HTTPError as e:
        return "> 693 maximum" in e.read().decode()
"""
    job = served_job(tmp_path, source)
    job.frozen.text, job.model.text = call_text("find", who="Ann"), "At 100"
    assert await rewards_of(job) == [1, 1, 1]


async def test_an_outage_of_the_group_pauses_the_limit_of_a_call(tmp_path, monkeypatch):
    source = """
def play(base_url, api_key, messages):
    try:
        while True:
            chat(base_url, api_key, messages)
    except urllib.error.HTTPError:  # at the limit on turns
        return len(chat(base_url, api_key, messages, model="customer")["content"])
"""
    pauses, stall_limit = set(), time_limit.stall_limit

    def watched_limit(limit_s, progress, paused):
        pauses.add(paused)
        return stall_limit(limit_s, progress, paused)

    monkeypatch.setattr(time_limit, "stall_limit", watched_limit)
    job = served_job(tmp_path, source, environment__max_turns=1)
    job.frozen.is_away = True
    async with job.running() as host:
        await until(lambda: job.frozen.refused >= 3, timeout_s=30)
        await until(lambda: sum(paused() for paused in pauses) >= 3, timeout_s=30)
        job.frozen.is_away = False
        batch = await host.batch(30)
    assert batch.arrays["rewards"].tolist() == [len("complaint 01")] * 3 and not job.warnings
    assert not any(paused() for paused in pauses)


def job_file(folder, source):
    served_job(folder, source)
    (folder / "rows.jsonl").write_text('{"prompt": "Hi"}\n' * 50)
    keys = 'model.hf_assets_path = "model"\ndata.path = "rows.jsonl"\nrl.eval_prompts = 0\n'
    (folder / "job.toml").write_text(f'{keys}environment.agent = "agent.py:play"\n{GROUPS}')
    return str(folder / "job.toml")


@pytest.mark.parametrize(
    ("command", "turns"),
    [(["check"], 0), (["preview"], 0), (["preview", "--response", "Sorry"], 1)],
)
def test_an_agent_is_not_blamed_for_parsing_the_stand_in(tmp_path, capsys, command, turns):
    source = f"""
def play(base_url, api_key, messages):
    for _ in range({turns}):
        chat(base_url, api_key, messages)
    return float(chat(base_url, api_key, [user("Grade")], model="customer")["content"])
"""
    assert cli.main([*command, job_file(tmp_path, source)]) == 0
    shown = " ".join("".join(capsys.readouterr()).split())
    assert shown.count("the agent was not checked to its end") == 1
    assert "could not convert string to float" in shown


@pytest.mark.parametrize(
    ("model", "code", "text"),
    [("customer", 0, "(the reply of customer)"), ("custmer", 2, "one of 'policy', 'customer'")],
)
def test_preview_has_a_stand_in_and_refuses_a_misspelled_group(tmp_path, capsys, model, code, text):
    file = job_file(tmp_path, CONVERSATION.replace("customer", model))
    assert cli.main(["preview", file, "--response", "Sorry"]) == code
    assert text in " ".join("".join(capsys.readouterr()).split())
