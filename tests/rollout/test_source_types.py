"""A reward gets a source's tuples and dict keys in the form that it needs, or a warning says so."""

import asyncio
import json
import math
import shutil
import sys
from pathlib import Path

import pytest
from chat_models import save_tokenizer
from compat.harness import unpack
from compat.releases import RELEASES
from waiting import until

from torchtitan_rl_ft.config.derived.source_json import AS_JSON
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.data.codec import Codec
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.plugins.protocols import PluginContext, Prompt
from torchtitan_rl_ft.rewards.functions import InProcessReward
from torchtitan_rl_ft.rewards.weighted import Term, WeightedRewards
from torchtitan_rl_ft.rollout.input_checks import Inputs, checking
from torchtitan_rl_ft.rollout.plugins import open_source
from torchtitan_rl_ft.rollout.source_types import WatchedSource, type_warning

PROMPT = Prompt("17/5=", (3, 2), columns={"points": {3: 1.0}})
ON, OFF = f"--{AS_JSON}=true", f"--{AS_JSON}=false"


def digits(response):
    return [int(c) for c in response.text if c.isdigit()]


def needs_a_list(prompt, response):
    return float(digits(response) == prompt.answer)


def needs_the_tuple(prompt, response):
    return float(tuple(digits(response)) == prompt.answer)


def needs_text_keys(prompt, response):
    return prompt.columns["points"]["3"] * (digits(response) == [3, 2])


def takes_both(prompt, response):
    return float(digits(response) == list(prompt.answer))


def needs_a_secret_format(prompt, response):
    return needs_a_list(prompt, response) * ("!" in response.text)


@pytest.mark.parametrize(
    ("reward", "keys", "texts", "warning"),
    [
        (needs_a_list, [], [], "the response '(3, 2)' gets 0 instead of 1"),
        (needs_a_list, [OFF], [], f"{AS_JSON} = true"),
        (needs_a_list, [ON], [], None),
        (needs_the_tuple, [], [], None),
        (needs_the_tuple, [ON], [], f"{AS_JSON} = false"),
        (needs_text_keys, [], [], "gets no reward instead of 1"),
        (takes_both, [], [], None),
        (needs_a_secret_format, [], ["32!"], "the response '32!' gets 0 instead of 1"),
        (needs_a_secret_format, [], [], "check which your code expects"),
        (needs_a_secret_format, [ON], [], None),
    ],
)
async def test_the_reward_is_tried_with_both_forms(tmp_path, reward, keys, texts, warning):
    rewards = WeightedRewards([Term("r", "r", InProcessReward(reward, 30))])
    codec = Codec.of(save_tokenizer(tmp_path))
    found = await type_warning(resolve(keys), PROMPT, rewards, codec, texts)
    await rewards.close()
    assert found is None if warning is None else warning in found and "tuple (3, 2)" in found


@pytest.mark.parametrize("as_json", [False, True])
def test_training_and_evaluation_get_the_selected_form(as_json):
    plain = Prompt("a", [1.0, math.inf], columns={"1": 2})

    class Source:
        next = held_out = staticmethod(lambda n: [plain, PROMPT][:n])

    source = WatchedSource(Source(), as_json)
    assert source.next(1) == [plain] and source.example is None
    wanted = Prompt("17/5=", [3, 2], columns={"points": {"3": 1.0}}) if as_json else PROMPT
    assert source.next(2) == source.held_out(2) == [plain, wanted] and source.example == PROMPT
    assert not hasattr(source, "state_dict")


TASK = """
from torchtitan_rl_ft import Prompt

class Source:
    def __init__(self, context): pass
    def next(self, n): return [Prompt("1>", "1", columns={"points": {1: 1.0}})]

def reward(prompt, response):
    return prompt.columns["points"].get(response.text, 0.0)
"""


async def test_a_job_warns_once_it_draws_such_a_prompt(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("keyed_task.py").write_text(TASK)
    keys = "--rl.data_source=keyed_task.py:Source", "--rl.reward=keyed_task.py:reward"
    job, warnings = resolve([*keys, "--rollout.journal=false"]), []
    codec = Codec.of(model := make_tiny_model(tmp_path / "model", 0))
    context = PluginContext(0, codec.tokenizer, model)
    source = open_source(job.sections, context)
    async with checking(Inputs(job, context, codec, source), None, warnings.append):
        await asyncio.sleep(0)
        source.next(1)
        await until(lambda: warnings, timeout_s=50)
    (warning,) = warnings
    assert "the dict key 1" in warning and "the response '1' gets 0 instead of 1" in warning


def released_run(folder, commit, reward):
    (release,) = (each for each in RELEASES if str(each).endswith(commit))
    path = unpack(folder, release) / "config.resolved.json"
    stored = json.loads(path.read_text())
    rl = {"data_source": "task.py:Source", "reward": reward, "isolate_rewards": False}
    stored["values"]["rl"] |= rl
    stored["values"]["data"]["path"] = ""
    stored["values"].pop("environment")
    path.write_text(json.dumps(stored))
    return path.parent


def starts_as_json(run, *keys):
    job = resolve([f"--job.dump_folder={run}", "--rl.data_source=task.py:Source", *keys])
    job.write()
    return job.get(AS_JSON)


@pytest.mark.parametrize(
    ("commit", "reward", "as_json"),
    [("9a07da2", "task.py:f", True), ("9a07da2", "task:f", False), ("0e9b90f", "task.py:f", False)],
)
def test_a_resumed_run_keeps_the_form_that_its_reward_got(tmp_path, commit, reward, as_json):
    run = released_run(tmp_path, commit, reward)
    assert [starts_as_json(run), starts_as_json(run)] == [as_json] * 2
    assert [starts_as_json(run, OFF), starts_as_json(run)] == [False] * 2


def test_a_new_run_in_the_folder_of_a_released_one_keeps_its_types(tmp_path):
    run = released_run(tmp_path, "9a07da2", "task.py:f")
    for name in ("journal", "checkpoint"):
        shutil.rmtree(run / name)
    assert not starts_as_json(run)
