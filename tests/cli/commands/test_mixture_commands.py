"""`[[data.sets]]` from the job's file to its rewards, its checks and a later job."""

import json
import shutil
import sys
from pathlib import Path

import pytest
import start_rules
from data_files import jsonl, sums, write
from rollout_parts import Host, Running, ScriptedServing
from start_rules import said_by

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.cli.api.overrides import Overrides
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job import user_code
from torchtitan_rl_ft.job.experiment import Experiment
from torchtitan_rl_ft.job.mirror.identity import Identity
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.job.preflight.rules import unused_keys
from torchtitan_rl_ft.rollout.judging import Scorer
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.rewards.weighted import open_rewards

REWARDS = """
import os
def tests(completions, tests, **_): return [float(len(each)) for each in tests]
def pid(prompt, response): return os.getpid()
def sorts(prompt, response): return float(response.text != "00")
class Game:
    def reset(self, **_): pass
def hosted(environments, **_): return [7.0] * len(environments)
"""
MATH = 'name = "math", path = "math.jsonl"'
CODE = 'name = "code", path = "code.jsonl", reward = "r.py:tests"'


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(write(tmp_path / "task/r.py", REWARDS).parent)
    monkeypatch.setattr(sys, "path", list(sys.path))
    write(Path("math.jsonl"), jsonl(*sums(10, 30)))
    write(
        Path("code.jsonl"), jsonl(*({"question": f"{i}>", "tests": [1, 2]} for i in range(50, 70)))
    )


def job(*tables, more=""):
    sets = ", ".join(f"{{{table}}}" for table in tables)
    return resolve([f"--job.config_file={write(Path('job.toml'), f'data.sets = [{sets}]{more}')}"])


@pytest.fixture
def command(capfd):
    return lambda *argv: (cli.main([argv[0], "job.toml", *argv[1:]]), *capfd.readouterr())


def test_preview_scores_each_set_with_its_own_reward(command):
    job(MATH, f"{CODE}, reward_weights = [3]", more="\nrl.reward_weights = [0.5]")
    code, out, err = command("preview", "--json", "--response", "11")
    assert code == 0 and not err
    found = json.loads(out)
    facts = [
        (s["name"], s["share"], s["answer"], s["reward"], [*s["rewards"]]) for s in found["sets"]
    ]
    assert facts == [("math", 0.5, "11", 0.5, ["exact_match"]), ("code", 0.5, None, 6, ["tests"])]
    assert [(s["name"], s["prompts"]) for s in found["eval_sets"]] == [("math", 2), ("code", 2)]
    assert "data set         code: 50.0% of the prompts, from 18 of 20" in command("preview")[1]


def test_a_reward_that_fails_on_a_later_set_is_refused(command):
    job(CODE, f'{MATH}, reward = "r.py:tests"')
    code, _, err = command("preview", "--response", "1")
    assert code == 2 and "data set math: reward " in err


def test_functions_of_different_sets_keep_a_shared_name(command):
    for file, score in (("a.py", 0), ("b.py", 1)):
        write(Path(file), f"def accuracy(prompt, response): return {score}")
    math = f'{MATH}, reward = ["a.py:accuracy", "r.py:sorts", "r.py:sorts?"]'
    code = 'name = "code", path = "code.jsonl", reward = ["r.py:sorts", "b.py:accuracy"]'
    job(math, code, more='\nrl = {judge_by = "accuracy", check_reward = false}')
    status, out, err = command("preview", "--json", "--response", "1")
    assert status == 0, err
    found = json.loads(out)["sets"]
    assert [(s["reward"], [*s["rewards"]]) for s in found] == [
        (2, ["accuracy", "sorts.2", "sorts.3"]),
        (2, ["sorts", "accuracy"]),
    ]


@pytest.mark.parametrize("more", ["", '\nenvironment.factory = "r.py:Game"'])
def test_a_reward_that_cannot_load_is_named_by_its_own_key(command, more):
    job(MATH, CODE.replace(":tests", ":gone"), more=more)
    code, _, err = command("preview", "--response", "1")
    assert code == 2 and f"data.sets[1].reward = '{Path.cwd()}/r.py:gone'" in err
    assert "rl.reward" not in err


async def test_a_running_job_names_each_reward_by_its_own_key():
    resolved = job(MATH, CODE, more='\nrl.reward = "r.py:pid"')
    with opened(resolved) as inputs:
        rewards = await open_rewards(resolved, inputs.context, pytest.fail)
        await rewards.close()
    file = Path.cwd() / "r.py"
    names = [f"rl.reward = '{file}:pid'", f"data.sets[1].reward = '{file}:tests'"]
    assert [each.name for each in rewards.sets] == names
    assert rewards.sets[0].workers.name == " and ".join(names)


def test_an_environment_computes_only_the_rewards_of_the_episodes_set(command):
    job(f'{MATH}, reward = "r.py:hosted"', CODE, more='\nenvironment.factory = "r.py:Game"')
    code, out, err = command("preview", "--json", "--response", "1")
    assert code == 0, err
    assert [(s["reward"], [*s["rewards"]]) for s in json.loads(out)["sets"]] == [
        (7, ["hosted"]),
        (2, ["tests"]),
    ]


@pytest.mark.parametrize(
    ("tables", "more", "problem"),
    [
        ((MATH, MATH), "", "data.sets[1] repeats the name 'math'"),
        (('name = "a/b", path = "x"',), "", "data.sets[0] needs a name"),
        (('name = "a", path = ""',), "", "data.sets[0] needs a path"),
        ((f"{MATH}, weight = 1", CODE), "", "data.sets[1] has no weight"),
        ((f"{MATH}, weight = -1",), "", "must not be negative"),
        ((f"{MATH}, weight = 0",), "", "every weight is 0"),
        ((f'{MATH}, reward = "maths"',), "", "data.sets[0].reward = 'maths'"),
        ((f"{MATH}, reward = []",), "", "data.sets[0].reward = []"),
        ((f'{MATH}, reward = "no.py:f"',), "", "no.py does not exist"),
        ((f"{CODE}, reward_weights = [1, 2]",), "", "one weight for each reward"),
        ((MATH,), 'data.path = "math.jsonl"', "data.sets replaces this key"),
        ((MATH,), 'data.eval_path = "math.jsonl"', "data.sets replaces this key"),
        ((MATH,), 'data.eval_sets = [{name = "x", path = "x"}]', "set data_set to the set"),
        ((MATH, CODE), 'data.eval_sets = [{name = "code", data_set = "math"}]', "another set"),
        ((MATH,), 'export = {best = true, best_set = "maths"}', "did you mean 'math'"),
    ],
)
def test_bad_tables_get_one_error(tables, more, problem):
    (found,) = start_rules.check_inputs(job(*tables, more=f"\n{more}")).problems
    assert problem in found


def test_a_reward_that_no_set_takes_is_reported():
    (warning,) = said_by(unused_keys.warnings, job(CODE, more='\nrl.reward = "math"'))
    assert warning.startswith("rl.reward = 'math'") and "has no effect with data.sets" in warning


async def test_sets_share_their_workers_but_not_their_controls():
    tables = [f'name = "s{i}", path = "math.jsonl", reward = "r.py:pid?"' for i in range(19)]
    resolved = job(*tables, 'name = "last", path = "code.jsonl", reward = "r.py:pid"')
    with opened(resolved) as inputs:
        rewards = await open_rewards(resolved, inputs.context, pytest.fail)
        try:
            response = [Response("1", [1], "stop")]
            pids = [(await rewards.judge(p, response)).rewards[0] for p in inputs.source.next(20)]
            assert len(set(pids)) == 1 and len({each.control for each in rewards.sets}) == 2
            with pytest.raises(ConfigError, match="data.sets has no set 'gone'"):
                await rewards.judge(Prompt("1", data_set="gone"), response)
        finally:
            await rewards.close()


async def test_a_steps_metrics_have_each_set(tmp_path):
    more = '\nrl = {mode = "sync", groups_per_step = 4, samples_per_prompt = 4, eval_prompts = 0}'
    resolved = job(f'{MATH}, weight = 3, reward = "r.py:sorts"', f"{CODE}, weight = 1", more=more)
    with opened(resolved) as inputs:
        rewards = await open_rewards(resolved, inputs.context, pytest.fail)
        keys = {"config": resolved.sections, "source": inputs.source, "judge": Scorer(rewards)}
        host = Host(tmp_path, ScriptedServing(), steps=1, **keys)
        try:
            async with Running(host) as ended:
                host.publish()
                meta = (await host.train()).meta
                await ended
        finally:
            await rewards.close()
    of_sets = {key: value for key, value in meta.items() if key.startswith("sets/")}
    assert of_sets == {
        "sets/code/prompts": 1,
        "sets/code/reward/mean": 2,
        "sets/code/rewards/tests/mean": 2,
        "sets/code/truncated/fraction": 0,
        "sets/code/zero_signal/fraction": 1,
        "sets/math/prompts": 3,
        "sets/math/accuracy": 0.5,
        "sets/math/reward/mean": 0.5,
        "sets/math/rewards/sorts/mean": 0.5,
        "sets/math/truncated/fraction": 0,
        "sets/math/zero_signal/fraction": 0,
    }


def test_a_move_is_no_change_but_another_reward_is(tmp_path, monkeypatch):
    def seen(*tables):
        resolved = job(*tables)
        return Experiment.of(resolved, user_code.read(resolved), 0), Identity(resolved)

    first, mirrored = seen(MATH, CODE)
    monkeypatch.chdir(shutil.copytree(tmp_path / "task", tmp_path / "moved"))
    moved, own = seen(MATH, CODE)
    assert not moved.changes(first, None) and not own.differences(mirrored.experiment)
    other, own = seen(MATH, CODE.replace(":tests", ":pid"))
    found = [(c.key, c.shapes_samples, c.is_of_reward) for c in other.changes(first, None)]
    assert found == [("data.sets", True, False), ("rl.reward", True, True)]
    assert own.differences(mirrored.experiment) == [
        "data.sets",
        "rl.reward (the reward of the set code)",
    ]
    write(Path("r.py"), REWARDS + "# edited")
    edited, own = seen(MATH, CODE)
    assert [c.is_of_reward for c in edited.changes(first, None)] == [True]
    assert own.differences(mirrored.experiment) == [f"rl.reward ({Path.cwd()}/r.py)"]


def test_a_script_passes_rows_and_rewards_as_objects():
    def mine(prompt, response):
        return 1.0

    sets = [
        {"name": "a", "path": sums(5), "eval_path": sums(5, 7), "reward": mine},
        {"name": "b", "path": Path("math.jsonl"), "reward": [mine, "math"]},
    ]
    a, b = Overrides({"data.sets": sets}).values["data.sets"]
    assert (a["reward"], b["reward"]) == ("__main__:mine", ["__main__:mine", "math"])
    with opened(resolve([f"--data.sets={json.dumps([a, b])}"])) as inputs:
        assert [p.origin for p in inputs.source.prompts_of("a")] == [
            f"row {n} of data.sets[0].eval_path" for n in (1, 2)
        ]
        assert inputs.source.rows == 25
