"""Rewards and filters that crash, hang or always fail, in a rollout loop that is restarted."""

import asyncio
import dataclasses
import json
import multiprocessing
import os
import shutil
import signal
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest
from rollout_parts import Host, ScriptedServing, context
from torchtitan_rl_ft.plugins.call_log import Crash, died_in_call
from torchtitan_rl_ft.rewards.failure_limit import FailureLimit, FailureLimits, RewardBroken

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.plugins import loading
from torchtitan_rl_ft.plugins.history import PluginHistory
from torchtitan_rl_ft.rewards.functions import InProcessReward, RewardFailed
from torchtitan_rl_ft.rollout.judging import open_scorer
from torchtitan_rl_ft.rollout.protocols import Prompt, Response
from torchtitan_rl_ft.run_folder import ProcessId

pytestmark = pytest.mark.extended

STEPS = 4  # of 4 prompts: the first six of the ten come twice
WORKERS = ("--rl.isolate_rewards", "true", "--rl.reward_workers", "1")


class Run:
    """Runs the loop in forked processes until one ends in order. Kills `kills` held calls."""

    def __init__(self, model, keys, kills):
        self.context = dataclasses.replace(context(), model_path=model)
        self.job = resolve(
            [
                *("--job.dump_folder", "run", "--rl.groups_per_step", "4"),
                *("--rl.reward", "poison_plugins:reward", "--rl.filter", "poison_plugins:keep"),
                *keys,
            ]
        )
        self.crashes, self.kills = 0, kills
        Path("result.json").unlink(missing_ok=True)
        while self.crashed():
            self.crashes += 1
            assert self.crashes < 30
        self.error, self.step, self.unjudged, self.blamed = json.loads(
            Path("result.json").read_text()
        )
        with closing(sqlite3.connect("run/journal/journal.sqlite")) as db:
            rows = db.execute("SELECT prompt, reason FROM groups WHERE state = 'dropped'")
            self.drops = sorted((json.loads(prompt)["text"], reason) for prompt, reason in rows)
        self.dropped = [text for text, _ in self.drops]

    def crashed(self):
        if self.kills:
            Path("hold").touch()
        child = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(self.live()))
        child.start()
        process = ProcessId.of(child.pid)
        try:
            while child.is_alive():
                child.join(0.01)
                for held in Path().glob("held-*"):
                    held.unlink()
                    os.kill(int(held.name.removeprefix("held-")), signal.SIGKILL)
                    self.kills -= 1
        finally:
            child.kill()
        return died_in_call(self.job.run_folder, process)

    async def live(self):
        source = loading.load("source", "poison_plugins:TenPrompts", self.context)
        async with open_scorer(self.job, self.context, print, lambda: 0) as judge:
            result = await self.train(source, judge)
        Path("result.json").write_text(json.dumps(result))

    async def train(self, source, judge):
        error, unjudged, blamed = None, 0, 0
        sizes = {"groups": 4, "samples": 2, "steps": STEPS, "eval_prompts": 4}
        host = Host(Path("run"), ScriptedServing(), judge=judge, source=source, **sizes)
        loop = asyncio.create_task(host.loop.run())
        host.serving.serve(host.journal.tip.step + 1, host.journal.tip)
        while not loop.done():
            if host.journal.head() is not None:
                meta = (await host.train()).meta
                unjudged += meta["reward/missing"]
                blamed += 8 * meta["error_reward/fraction"]
            await asyncio.sleep(0.005)
        try:
            loop.result()
        except ConfigError as e:
            error = str(e)
        return [error, host.journal.tip.step, unjudged, blamed]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_tiny_model(tmp_path_factory.mktemp("poison") / "model", 0)


@pytest.fixture
def run(model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(Path(__file__).parents[1] / "fakes" / "poison_plugins.py", tmp_path)
    # Another test may have imported it without the plug-in loader, which wraps os._exit first.
    monkeypatch.delitem(sys.modules, "poison_plugins", raising=False)

    def run(*keys, kills=0, **poison):
        monkeypatch.setenv("POISON", json.dumps(poison))
        return Run(model, keys, kills)

    return run


@pytest.mark.parametrize(
    ("where", "function", "how", "cause"),
    [
        ("reward", "reward", "exits", "os._exit(0)"),
        ("reward", "reward", "segfaults", "Segmentation fault"),
        ("reward", "reward", "backtracks", "blocked the process"),
        ("reward", "reward", "waits", "no return within 2 s"),
        ("reward", "async_reward", "segfaults", "Segmentation fault"),
        ("filter", "reward", "exits", "os._exit(0)"),
        ("filter", "reward", "backtracks", "blocked the process"),
    ],
)
def test_only_the_culprit_is_dropped_in_every_epoch(run, where, function, how, cause):
    keys = ["--rl.reward", f"poison_plugins:{function}"]
    if how in ("backtracks", "waits"):
        keys += ["--rollout.request_timeout_s", "1"]
    done = run(*keys, **{where: {"02>": how}})
    assert (done.step, done.crashes, done.dropped) == (STEPS, 2, ["02>", "02>"])
    for _, reason in done.drops:
        assert f"rl.{where} = " in reason and "prompt '02>' (number 2)" in reason
        assert cause in reason and f" in {how} <- poison_plugins.py:" in reason


def test_several_culprits_in_training_and_evaluation(run):
    done = run(
        reward={"00>": "exits", "01>": "exits_in_c", "13>": "segfaults"}, filter={"02>": "exits"}
    )
    assert (done.step, set(done.dropped)) == (STEPS, {"00>", "01>", "02>"})
    answers = json.loads(Path("run/eval.json").read_text())["answers"]
    assert ["in segfaults" in a.get("failed", "") for a in answers] == [False, False, False, True]
    assert os.listdir("run/plugins") == ["history.json"]


def test_sys_exit_is_an_ordinary_failure(run):
    done = run(reward={"08>": "quits"}, filter={"09>": "quits"})
    assert (done.step, done.crashes, done.dropped) == (STEPS, 0, ["09>"]) and done.blamed == 2
    assert all("SystemExit" in why and f"prompt {text!r}" in why for text, why in done.drops)


@pytest.mark.parametrize(("keys", "kills", "crashes"), [((), 4, 4), (WORKERS, 1, 0)])
def test_kills_from_outside_lose_no_sample(run, keys, kills, crashes):
    done = run(*keys, kills=kills, reward={"02>": "awaits_kill"})
    assert (done.step, done.kills, done.crashes) == (STEPS, 0, crashes)
    assert (done.dropped, done.unjudged, done.blamed) == ([], 0, 0)


def test_workers_need_no_restart(run, capfd):
    done = run(*WORKERS, reward={"08>": "segfaults"}, filter={"09>": "exits"})
    assert (done.step, done.crashes, done.dropped, done.blamed) == (STEPS, 0, ["09>"], 2)
    log = capfd.readouterr().err
    assert "in segfaults" in log and "in exits" in log


@pytest.mark.parametrize(
    ("where", "function", "how"),
    [
        *(("reward", f, "raises") for f in ("reward", "async_reward", "verl", "trl", "slime")),
        ("reward", "reward", "exits"),
        ("filter", "reward", "raises"),
    ],
)
def test_failing_on_everything_stops_early(run, where, function, how):
    done = run("--rl.reward", f"poison_plugins:{function}", **{where: {"*": how}})
    assert done.step <= 1
    assert done.error.startswith(f"rl.{where} = 'poison_plugins:")
    assert "failed on 8 prompts in a row. On prompt '0" in done.error
    assert "poison_plugins.py:" in done.error and "\n" not in done.error


@pytest.mark.parametrize("keys", [(), WORKERS])
def test_a_reward_that_never_gives_a_number_stops_early(run, keys):
    done = run(*keys, "--rl.reward", "poison_plugins:no_return")
    assert done.step <= 1
    assert done.error.startswith("the reward (poison_plugins:no_return) failed on 8 prompts")
    assert "no response got a number" in done.error and "rl.max_reward_failures" in done.error


@pytest.mark.parametrize(
    ("keys", "unjudged"),
    [
        (("--rl.reward", "poison_plugins:no_return,poison_plugins:reward"), 0),
        (("--rl.reward", "poison_plugins:first_prompt_only"), 30),
        (("--rl.reward", "poison_plugins:no_return", "--rl.max_reward_failures", "0"), 32),
    ],
)
def test_none_is_no_failure_otherwise(run, keys, unjudged):
    done = run(*keys)
    assert (done.error, done.step, done.unjudged) == (None, STEPS, unjudged)


def test_a_job_resumed_after_the_stop_has_no_quarantine(run):
    stopped = run("--rl.max_reward_failures", "2", reward={"*": "exits"})
    resumed = run("--rl.max_reward_failures", "2")
    assert stopped.error and (resumed.step, resumed.drops) == (STEPS, stopped.drops)


@pytest.mark.parametrize("spec", ["edited.py:f", "edited:f"])
def test_editing_the_function_ends_the_quarantine(tmp_path, monkeypatch, spec):
    def history(source):
        Path("edited.py").write_text(source)
        return PluginHistory(tmp_path / "history.json", loading.fingerprint([spec]))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    Path("history.json").write_text("[damaged")
    for _ in range(2):
        history("old").add_crash(Crash({"key"}, "os._exit(1)"))
    assert history("old").suspects["key"].error
    assert history("new").suspects == {}


@pytest.fixture
def limit(tmp_path):
    history = PluginHistory(tmp_path / "history.json", "")
    return FailureLimit(history, FailureLimits(initial=2, later=4, tries=2, grace_s=60))


async def outcome(limit, error, delay_s=0, **options):
    return await limit.watch(
        "f", Prompt("p"), lambda: asyncio.sleep(delay_s, error), error_of=lambda e: e, **options
    )


async def test_fast_failures_wait_for_a_slow_success_and_then_the_later_limit_applies(limit):
    await asyncio.gather(outcome(limit, None, 0.1), *(outcome(limit, "bad") for _ in range(9)))
    for held_out in (True, False) * 3:
        await outcome(limit, "bad", held_out=held_out)
    with pytest.raises(RewardBroken, match="4 prompts in a row.*rl.max_dropped_batches"):
        await outcome(limit, "bad")


async def test_first_tries_do_not_stop_the_job(limit):
    reward = InProcessReward(lambda prompt, response: int(response.text), 60)
    responses = [Response("x", [], "stop")]
    for index in range(5):
        with pytest.raises(RewardFailed):
            await limit.watch(
                "f", Prompt("p", index=index), lambda: reward.scores(Prompt("p"), responses)
            )
    await reward.close()
