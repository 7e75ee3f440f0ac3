"""Episodes of an agent that makes several rows, with real workers and a scripted model."""

import json
import os
import re
import signal

import pytest
from episode_checks import rows
from episode_hosts import COUNT_MESSAGES, CallingModel, EpisodeJob
from kept_responses import trained_responses
from lost_episodes import lose, never
from support.tool_models import TOOL_CHATML, call_text, reply_ids, save_tool_model
from waiting import until

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.reports.episodes import recent_transcripts
from torchtitan_rl_ft.task.environments import names

TURNS, ROWS = 6, 5
AGENT = """
import json, time, urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).parent
TOOLS = [{"type": "function", "function": {"name": "delegate", "parameters": {}}}]

def user(text):
    return {"role": "user", "content": text}

def play(base_url, api_key, messages, clock=False, result="", summary=""):
    def ask(messages, **more):
        body = json.dumps({"messages": messages, **more}).encode()
        headers = {"Authorization": f"Bearer {api_key}"}
        request = urllib.request.Request(f"{base_url}/chat/completions", body, headers)
        answer = json.load(urllib.request.urlopen(request))
        with open(HERE / "usage", "a") as file:
            file.write("{prompt_tokens} {completion_tokens}\\n".format(**answer["usage"]))
        return answer["choices"][0]["message"]

    def now():
        return f" at {time.time_ns()} ns" if clock else ""

    def helper(name):
        time.sleep(0.3 * ((HERE / "slow").read_text() == name))
        return ask([user(name + now())])["content"]

    history = [user("Start" + now())]
    history.append(ask(history, tools=TOOLS))
    call_id = history[-1]["tool_calls"][0]["id"]
    with ThreadPoolExecutor() as pool:
        found = " ".join(pool.map(helper, ["north", "south"]))
    history.append({"role": "tool", "tool_call_id": call_id, "content": found + result + now()})
    history.append(ask(history, tools=TOOLS))
    if (HERE / "down").exists():
        with open(HERE / "refused", "a") as file:
            file.write("x")
        raise ConnectionError("the sandbox is down")
    rewritten = [user("Sum up"), *history[1:], user(call_id + summary)]
    first = ask(rewritten, tools=TOOLS)["content"]
    return float(first != ask(rewritten, tools=TOOLS)["content"]) if first else 0.5
"""


def turn_of(request):
    return int(request.request_id.split(".")[-2]) + 1


class SeededModel(CallingModel):
    """Calls the tool, and then writes each request's seed."""

    def reply(self, request, seed, turn):
        text = call_text("delegate") if turn_of(request) == 1 else f"#{seed:010}"
        ids, version = reply_ids(self.codec, text), self.served.number
        n = len(ids)
        assert n <= request.sampling["max_new_tokens"]
        return Sample(ids, [-0.5] * n, [version] * n, "stop", "engine", version, version)


def agent_job(folder, **keys):
    agent = f"{folder}/agent.py:play"
    job = EpisodeJob(folder, environment__factory="", environment__agent=agent, **keys)
    job.model = SeededModel(job.codec)
    (folder / "agent.py").write_text(AGENT)
    (folder / "slow").write_text("south")
    return job


def content(batch):
    """The rows, without the order of parallel ones."""
    columns = (batch.arrays[name].tolist() for name in ("episode_of", "rewards"))
    return sorted(zip(*columns, rows(batch), rows(batch, "loss_mask"), strict=True))


def assert_each_reply_trains_once_after_its_input(batch, model):
    trained = []
    for tokens, mask in zip(rows(batch), rows(batch, "loss_mask"), strict=True):
        edges = [i for i, (a, b) in enumerate(zip([0, *mask], [*mask, 0], strict=True)) if a != b]
        trained += [(tokens[:a], tokens[a:b]) for a, b in zip(edges[::2], edges[1::2], strict=True)]
    assert sorted(trained) == sorted(model.seen)


def transcripts(job):
    return [json.loads(line) for line in RunFolder(job.folder).transcripts.read_text().splitlines()]


async def lose_at_every_turn(job, what):
    """The parallel requests change their order with each loss."""

    async def reach(turn):
        waiting = {}

        def stalls(request, _):
            if turn_of(request) == turn:
                waiting[request.request_id] = request.n
            return turn_of(request) == turn

        job.model.stalls = stalls
        await until(lambda: sum(waiting.values()) == 3, timeout_s=120)
        (job.folder / "slow").write_text(["north", "south"][turn % 2])

    for turn in range(1, TURNS + 1) if what == "rollout" else ():
        async with job.running():
            await reach(turn)
    async with job.running() as host:
        for turn in range(1, TURNS + 1) if what == "workers" else ():
            await reach(turn)
            for worker in names.find(job.folder, names.PLAYING):
                os.kill(worker.pid, signal.SIGKILL)
        job.model.stalls = never
        return await host.batch(120)


async def test_each_reply_is_in_one_row(tmp_path):
    job = agent_job(tmp_path, rl__reward=COUNT_MESSAGES)
    async with job.running() as host:
        await host.batch(30)
        batch = await host.train(publish=False)
    assert_each_reply_trains_once_after_its_input(batch, job.model)
    kept = [turn for response in trained_responses(RunFolder(tmp_path)) for turn in response[5]]
    replies = (job.codec.response_text(reply) for _, reply in job.model.seen)
    assert sorted(text for by_model, text in kept if by_model) == sorted(replies)
    assert batch.arrays["episode_of"].tolist() == sorted([0, 1, 2] * ROWS)
    # The agent pays 1 if asking again gave another reply. One message stands between two replies.
    assert set(batch.arrays["rewards"]) == {1 + 2 * TURNS - 1} and not job.warnings
    usage = sorted(f"{len(seen)} {len(reply)}" for seen, reply in job.model.seen)
    assert sorted((tmp_path / "usage").read_text().splitlines()) == usage
    call_ids = {line["rows"][-1]["prompt"][-1]["content"] for line in transcripts(job)}
    assert len(call_ids) == 3 and all(len(i) == 9 and i.isalnum() for i in call_ids)
    parent, *others = recent_transcripts(RunFolder(tmp_path))[0]["rows"]
    assert [m["role"] for m in parent["messages"]] == ["assistant", "tool", "assistant"]
    assert [len(row["messages"]) for row in others] == [1] * (ROWS - 1)


@pytest.mark.extended
@pytest.mark.parametrize("what", ["workers", "rollout"])
async def test_a_loss_at_every_turn_leaves_no_trace(tmp_path, what):
    calm, job = agent_job(tmp_path / "calm"), agent_job(tmp_path / what)
    (calm.folder / "slow").write_text("north")
    batch = await lose_at_every_turn(job, what)
    assert [(t["recoveries"], t["restarts"]) for t in transcripts(job)] == [(TURNS, 0)] * 3
    assert_each_reply_trains_once_after_its_input(batch, job.model)
    assert content(batch) == content(await calm.batch()) and not job.warnings


@pytest.mark.extended
async def test_ignored_clocks_recover_without_a_restart(tmp_path):
    job = agent_job(
        tmp_path, environment__options__clock=True, environment__replay_ignore=r"\d+ ns"
    )
    batch = await lose_at_every_turn(job, "workers")
    assert [(t["recoveries"], t["restarts"]) for t in transcripts(job)] == [(TURNS, 0)] * 3
    assert_each_reply_trains_once_after_its_input(batch, job.model)


@pytest.mark.parametrize("pattern", ["", r"took \d+ ms"])
async def test_a_time_in_a_shortened_result_restarts_unless_it_is_ignored(tmp_path, pattern):
    job = EpisodeJob(
        tmp_path, environment__replay_ignore=pattern, environment__max_observation_tokens=40
    )
    salt, rest = tmp_path / "salt", "abcdefghij" * 9
    salt.write_text(f"took 9 ms {rest}")
    await lose(job, "rollout", lambda: salt.write_text(f"took 1000 ms {rest}"))
    assert [t["restarts"] for t in transcripts(job)] == [0 if pattern else 1] * 3
    if not pattern:
        (warning,) = job.warnings
        assert "turn 1" in warning and "'took 9 ms" in warning and "replay_ignore" in warning


@pytest.mark.parametrize(("size", "outcome", "count"), [(500, "done", ROWS), (9000, "length", 3)])
async def test_a_later_prompt_may_fill_its_row(tmp_path, size, outcome, count):
    job = agent_job(tmp_path, environment__options__summary="x" * size, environment__error_reward=0)
    batch = await job.batch()
    assert_each_reply_trains_once_after_its_input(batch, job.model)
    assert {(t["outcome"], t["reward"] is None) for t in transcripts(job)} == {(outcome, False)}
    assert len(rows(batch)) == 3 * count
    assert (batch.arrays["prompt_lens"].max() > 600) == (outcome == "done")
    assert all(len(r.input_ids) + r.sampling["max_new_tokens"] <= 1200 for r in job.model.requests)


async def test_a_long_result_is_also_shortened_in_a_later_prompt(tmp_path):
    job = agent_job(
        tmp_path, environment__options__result="x" * 3000, environment__max_observation_tokens=50
    )
    assert len(rows(await job.batch())) == 3 * ROWS
    parent, *_, last = transcripts(job)[0]["rows"]
    assert last["prompt"][2]["content"] == parent["messages"][1]["content"]


async def test_a_later_prompt_that_the_template_refuses_is_a_failed_call(tmp_path):
    job = agent_job(tmp_path, environment__error_reward="lowest")
    refusal = "{% if messages[0].content == 'Sum up' %}{{ raise_exception('no sums') }}{% endif %}"
    save_tool_model(tmp_path / "model", refusal + TOOL_CHATML)
    assert_each_reply_trains_once_after_its_input(await job.batch(), job.model)
    for line in transcripts(job):
        assert (line["outcome"], line["reward"], line["recoveries"]) == ("error", 0, 1)
        assert "no sums" in line["error"]


@pytest.mark.extended
async def test_episodes_with_rows_outlast_an_outage(tmp_path, short_pauses):
    job, refused = agent_job(tmp_path), tmp_path / "refused"
    async with job.running(steps=2) as host:
        await host.batch(120)
        refused.touch()
        (tmp_path / "down").touch()
        (tmp_path / "slow").write_text("north")
        await host.train()
        await until(lambda: len(refused.read_text()) > 9, timeout_s=120)
        (tmp_path / "down").unlink()
        await host.batch(120)
    assert [(t["outcome"], t["restarts"]) for t in transcripts(job)] == [("done", 0)] * 6


def test_preview_shows_and_replays_the_rows(tmp_path, monkeypatch, capfd):
    agent_job(tmp_path)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.toml").write_text('model.hf_assets_path = "model"\n')
    replies = [
        word for reply in (call_text("delegate"), *"abcde") for word in ("--response", reply)
    ]
    assert cli.main(["preview", "job.toml", "--environment.agent", "agent.py:play", *replies]) == 0
    out, err = capfd.readouterr()
    assert re.findall(r"with loss, in row (\d)", out) == list("123145") and not err
    assert re.findall(r"prompt, row (\d)", out) == list("2345") and "the same results" in out
