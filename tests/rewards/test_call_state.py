"""An async reward that keeps a call's value in a shared variable still scores each response."""

import asyncio
import contextlib
import sys
from dataclasses import replace

import pytest
from rollout_parts import context

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.rewards.call_state import variable_at_risk
from torchtitan_rl_ft.rewards.weighted import open_rewards

SOURCE = """
import asyncio, functools, types
from asyncio import sleep
STATE, BOX = {}, types.SimpleNamespace()
client, ready, running, most = None, False, 0, 0

async def in_global(prompt, response):
    global text
    text = response.text
    await sleep(0.02)
    return float(text)

async def in_dict(prompt, response):
    if not response.text:
        return 0
    STATE["text"] = response.text
    await sleep(0.02)
    return float(STATE.get("text"))

async def in_attribute(prompt, response):
    BOX.text = response.text
    await sleep(0.02)
    return float(BOX.text)

def parse():
    return float(text)

async def for_helper(prompt, response):
    global text
    text = response.text
    await sleep(0.02)
    return max(parse() for _ in range(2))

async def in_thread(prompt, response):
    global text
    text = response.text
    return await asyncio.to_thread(lambda: float(text))

async def in_generator(prompt, response):
    global text
    text = response.text
    found = (digit in text for digit in "12")
    await sleep(0)
    return sum(found)

async def from_local_args(prompt, response):
    global text
    args = response.text.split()
    text = args[0]
    await sleep(0)
    return float(text)

async def from_all_args(*args):
    global text
    text = args[1].text
    await sleep(0)
    return float(text)

class InSelf:
    def __init__(self, context):
        pass

    async def __call__(self, prompt, response):
        self.text = response.text
        await sleep(0.02)
        return float(self.text)

def logged(function):
    @functools.wraps(function)
    async def call(prompt, response):
        return await function(prompt, response)
    return call

decorated, partial = logged(in_global), functools.partial(in_global)

plainly_decorated = functools.wraps(in_global)(lambda *args: in_global(*args))

class Reward:
    async def in_own_dict(self, prompt, response):
        self.state["text"] = response.text
        await sleep(0)
        return float(self.state["text"])

    async def keeps_session(self, prompt, response):
        self.session = self.open()
        self.last = response.text
        await sleep(0)
        return await self.session.post(response.text)

    def summary(self):
        return [self.last for _ in range(2)]

in_own_dict, keeps_session = Reward().in_own_dict, Reward().keeps_session

async def sets_key(args, sample):
    STATE["key"], STATE["model"] = args.key, "judge"
    await sleep(0)
    return await client.post(sample.response, STATE)

async def other_key(prompt, response):
    STATE["last"] = response.text
    await sleep(0)
    STATE["calls"] += 1
    return STATE["calls"]

async def in_else(args, sample):
    global client
    if ready:
        print("connected")
    else:
        client = sample.url
    await sleep(0)
    return bool(client)

async def helper_first(prompt, response):
    global text
    text = response.text
    return await sleep(0, parse())

async def looped(prompt, response):
    return await sleep(0, 1)

looped.__wrapped__ = looped

def leaves(prompt, response):
    global text
    text = response.text
    return 0

async def reads_late(prompt, response):
    await sleep(0.02)
    return float(text)

async def reads_early(prompt, response):
    own = text
    await sleep(0.02)
    return float(own)

async def counts(prompt, response):
    global running, most
    running += 1
    most = max(most, running)
    await sleep(0.2)
    running -= 1
    return most

async def connects_once(prompt, response):
    global client, ready
    if not ready:
        client, ready = object(), True
    await sleep(0)
    return bool(client)

async def caches(prompt, response):
    STATE[response.text] = 1
    await sleep(0)
    return STATE[response.text]

async def only_records(prompt, response):
    global last
    last = response.text
    await sleep(0)
    return 1

async def stores_after_waiting(prompt, response):
    global text
    text = await sleep(0, response.text)
    return float(text)
"""

AT_RISK = {
    "in_global": "text",
    "in_dict": "STATE['text']",
    "in_own_dict": "self.state['text']",
    "plainly_decorated": "text",
    "in_attribute": "BOX.text",
    "for_helper": "text",
    "in_thread": "text",
    "in_generator": "text",
    "from_local_args": "text",
    "from_all_args": "text",
    "InSelf": "self.text",
    "decorated": "text",
    "partial": "text",
}
SAFE = [
    "keeps_session",
    "sets_key",
    "other_key",
    "in_else",
    "helper_first",
    "looped",
    "reads_early",
    "counts",
    "connects_once",
    "caches",
    "only_records",
    "stores_after_waiting",
    "leaves",
]
NUMBERS = list(range(8))


@pytest.fixture
async def scores(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "keeper.py").write_text(SOURCE)
    make_tiny_model(model := tmp_path / "model", 0)

    async def scores(specs, *flags):
        job = resolve(["--rl.reward", specs, "--rl.reward_workers=2", *flags])
        rewards = await open_rewards(job, replace(context(), model_path=model), print)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(rewards.close)
            groups = [[Response(str(n), [6], "stop") for n in NUMBERS[i : i + 4]] for i in (0, 4)]
            judged = await asyncio.gather(*(rewards.judge(Prompt("1>"), g) for g in groups))
        return [reward for each in judged for reward in each.rewards]

    yield scores
    sys.modules.pop("keeper", None)


@pytest.mark.parametrize("name", [*AT_RISK, *SAFE])
def test_only_a_value_of_one_call_is_at_risk(name, tmp_path):
    found = {"__name__": "keeper"}
    exec(compile(SOURCE, tmp_path / "keeper.py", "exec"), found)
    function = found[name](None) if name == "InSelf" else found[name]
    beside = [found["leaves"]] if name == "reads_early" else []
    assert variable_at_risk(function, beside) == AT_RISK.get(name, "")


@pytest.mark.parametrize(
    "specs",
    [
        "keeper.py:in_global",
        "keeper.py:InSelf",
        "keeper.py:leaves,keeper.py:reads_late",
    ],
)
async def test_each_response_gets_its_own_score(scores, specs, caplog):
    assert await scores(specs) == NUMBERS
    assert caplog.text.count("makes one call at a time") == 1


@pytest.mark.parametrize(
    "given", ["keeper.py:in_global --rl.reward_concurrency=64", "keeper:in_global"]
)
async def test_calls_that_still_overlap_get_a_warning(scores, given, caplog):
    assert await scores(*given.split()) != NUMBERS
    assert caplog.text.count("`text` during an await, and scores wrongly") == 1


async def test_one_call_per_worker_needs_no_warning(scores, caplog):
    assert await scores("keeper.py:in_global", "--rl.reward_concurrency=2") == NUMBERS
    assert "during an await" not in caplog.text


async def test_calls_that_share_a_counter_still_overlap(scores, caplog):
    assert max(await scores("keeper.py:counts")) > 1
    assert "during an await" not in caplog.text
