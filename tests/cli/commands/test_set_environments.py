"""Each set of a mixture may have its own environment and token limits."""

import json
import sys
from itertools import starmap
from pathlib import Path

import pytest
import start_rules
from code_sandbox import HAS_SANDBOX, NO_SANDBOX
from data_files import jsonl, sums, write
from episode_hosts import CALLS, GAME, CallingModel
from rollout_parts import Host, Running
from support.tool_models import call_text, save_tool_model

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.cli.api.overrides import Overrides
from torchtitan_rl_ft.cli.commands.evaluate.job import evaluating
from torchtitan_rl_ft.config.derived.set_rewards import set_rewards
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job import user_code
from torchtitan_rl_ft.job.experiment import Experiment
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.rollout.evaluation.series import digest_of, plugins_of, settings_of
from torchtitan_rl_ft.rollout.judging import open_environment, open_scorer

CODE = """
class Paid:
    def __init__(self, pay=5): self.pay = pay
    def reset(self, **_): pass
    def get_reward(self): return self.pay
def one(prompt, response): return 1.0
async def slime(args, sample): return args.rollout_max_response_len
class Swift:
    def __init__(self, args): self.limit = args.max_completion_length
    def __call__(self, completions, **_): return [self.limit] * len(completions)
"""
MATH = 'name = "math", path = "math.jsonl"'
PAID = 'name = "paid", path = "other.jsonl", factory = "r.py:Paid"'
TOOLS = 'name = "tools", path = "other.jsonl", tools = "game.py:add"'


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(write(tmp_path / "task/r.py", CODE).parent)
    monkeypatch.setattr(sys, "path", list(sys.path))
    write(Path("game.py"), GAME)
    write(Path("math.jsonl"), jsonl(*sums(10, 30)))
    write(Path("other.jsonl"), jsonl(*sums(40, 60)))
    save_tool_model(Path("model"))


def job(*tables, more=""):
    sets = ", ".join(f"{{{table}}}" for table in tables)
    text = f'model.hf_assets_path = "model"\ndata.sets = [{sets}]\n{more}'
    return resolve([f"--job.config_file={write(Path('job.toml'), text)}"])


@pytest.fixture
def command(capfd):
    return lambda *argv: (cli.main([argv[0], "job.toml", *argv[1:]]), *capfd.readouterr())


def test_preview_plays_each_set_with_its_own_environment_and_default_reward(command):
    rich = PAID.replace("paid", "rich") + ", options = {pay = 7}"
    job(MATH, PAID, rich, TOOLS, more="rollout.max_prompt_tokens = 600\ntraining.seq_len = 2048")
    code, out, err = command("preview", "--json", "--response", "41")
    assert code == 0, err
    found = [(s["reward"], [*s["rewards"]], "turns" in s) for s in json.loads(out)["sets"]]
    assert found == [
        (0, ["exact_match"], False),
        (5, ["environment"], True),
        (7, ["environment"], True),
        (1, ["exact_match"], True),
    ]


@pytest.mark.parametrize("replies", [[], ["--response", "1"]])
def test_preview_prints_the_sets_of_a_job_with_one_environment(command, replies):
    job(MATH, 'name = "b", path = "other.jsonl"', more='environment.factory = "r.py:Paid"')
    code, out, err = command("preview", *replies)
    assert code == 0, err
    assert out.count("tools            none") == 2
    assert out.count("reward           5") == len(replies)


def test_the_job_is_planned_for_the_largest_limit_and_other_sets_keep_theirs():
    long = f"{PAID}, max_response_tokens = 90"
    resolved = job(MATH, long, more="rollout.max_response_tokens = 30")
    config = resolved.sections
    limits = [config.of_set(name).rollout.max_response_tokens for name in ("math", "paid", "")]
    assert limits == [30, 90, 90] and start_rules.check(resolved).problems == []


@pytest.mark.parametrize("reward", ["slime", "Swift?convention=swift"])
def test_a_reward_is_told_the_limit_of_the_prompts_set(command, reward):
    long = 'name = "long", path = "other.jsonl", max_response_tokens = 90'
    job(MATH, long, more=f'rollout.max_response_tokens = 30\nrl.reward = "r.py:{reward}"')
    code, out, err = command("preview", "--json", "--response", "1", "--rl.check_reward=false")
    assert code == 0, err
    assert [each["reward"] for each in json.loads(out)["sets"]] == [30, 90]


def evaluation(run, folder, typed):
    """The job that evaluates `run` from its stored configuration."""
    run.run_folder.path.mkdir(parents=True)
    stored = Resolved.read(run.write())
    run = stored.with_overrides([*starmap(Override, typed.items())])
    return evaluating(run, folder / "out", typed, held_out=True).sections


def test_an_evaluation_names_the_sets_that_keep_their_own_value(tmp_path, capfd):
    typed = {"rl.reward": "r.py:one", "environment.max_turns": 3, "rl.seed": 1}
    evaluation(job(MATH, f'{PAID}, max_turns = 2, reward = "math"'), tmp_path, typed)
    said = capfd.readouterr().err.splitlines()
    assert [line.count("the data set paid") for line in said] == [1, 1]
    assert "rl.reward" in "".join(said) and "environment.max_turns" in "".join(said)


@pytest.mark.parametrize(("limit", "limits"), [(None, [30, 90]), (20, [20, 90]), (99, [99, 90])])
def test_an_evaluation_reaches_each_set_without_a_value_of_its_own(tmp_path, capfd, limit, limits):
    more = "rollout.max_response_tokens = 30"
    run = job(MATH, f"{PAID}, max_response_tokens = 90", TOOLS, more=more)
    typed = {"rl.reward": "r.py:one"} | ({"rollout.max_response_tokens": limit} if limit else {})
    config = evaluation(run, tmp_path, typed)
    assert [each.specs for each in set_rewards(config).values()] == [["r.py:one"]] * 3
    assert [config.of_set(name).rollout.max_response_tokens for name in ("math", "paid")] == limits
    assert config.rollout.max_response_tokens == max(limits)
    assert capfd.readouterr().err.count("has no effect") == bool(limit)  # for "paid"


def test_a_resume_notices_another_limit_below_that_of_a_set():
    def of(limit):
        more = f"rollout.max_response_tokens = {limit}"
        resolved = job(MATH, f"{PAID}, max_response_tokens = 90", more=more)
        return Experiment.of(resolved, user_code.read(resolved), 0), settings_of(resolved, {})

    (before, series), (after, other) = of(30), of(40)
    assert after.changes(before, None) and series != other


def test_an_evaluation_notices_which_set_runs_which_of_two_classes_of_one_name():
    write(Path("s.py"), CODE.replace("pay=5", "pay=6"))

    def of(*files):
        tables = (
            PAID.replace("paid", f"set{n}").replace("r.py", file) for n, file in enumerate(files)
        )
        resolved = job(*tables)
        return digest_of(resolved, [], plugins_of(resolved), {}, None)

    choices = [("r.py", "s.py", "r.py"), ("r.py", "s.py", "s.py"), ("s.py", "r.py", "r.py")]
    assert len({of(*files) for files in choices * 2}) == 3


def test_a_set_with_tools_and_only_a_teacher_can_be_evaluated(tmp_path):
    teacher = 'rl.teacher = "t"\nrollout.groups = [{name = "t", role = "frozen", model = "model"}]'
    run = job(MATH, TOOLS, more=teacher)
    assert set_rewards(run.sections)["tools"].specs == []
    found = set_rewards(evaluating(run, tmp_path / "out", (), held_out=True).sections)
    assert found["tools"] == found["math"] and found["tools"].specs


def test_a_prompt_must_fit_the_limit_of_its_set(command):
    job(MATH, 'name = "short", path = "other.jsonl", max_prompt_tokens = 2')
    code, _, err = command("preview")
    assert code == 2 and "other.jsonl" in err and "the max_prompt_tokens of its set" in err


@pytest.mark.parametrize(
    ("tables", "more", "problem"),
    [
        ([f"{MATH}, max_turns = 2"], "", "data.sets[0].max_turns (job.toml) has no effect"),
        ([MATH, f"{PAID}, max_turns = 0"], "", "data set paid: environment.max_turns must"),
        ([f"{MATH}, max_response_tokens = 0"], "", "data set math: rollout.max_response_tokens"),
        ([MATH, f'{PAID}, agent = "r.py:one"'], "", "data set paid: a job has one environment"),
        ([PAID.replace("r.py", "gone.py")], "", "data set paid: the file gone.py does not exist"),
        ([f'{PAID}, options = {{api_key = "0123456789"}}'], "", "contains a password"),
        ([PAID], 'environment.tools = "game.py:add"', "every set of data.sets has its own"),
    ],
)
def test_a_mistake_in_a_table_is_named(tables, more, problem):
    (found,) = start_rules.check(job(*tables, more=more)).problems
    assert problem in found and "0123456789" not in found


def test_a_resume_and_an_evaluation_notice_another_environment_but_not_its_timeout():
    def of(table):
        resolved = job(MATH, table)
        return Experiment.of(resolved, user_code.read(resolved), 0), settings_of(resolved, {})

    (before, series), (slower, same) = of(PAID), of(f"{PAID}, timeout_s = 9")
    assert slower.changes(before, None) == [] and series == same
    after, other = of(f"{PAID}, options = {{pay = 1}}")
    assert any(each.is_of_reward for each in after.changes(before, None)) and series != other


def test_a_script_may_give_a_set_its_objects():
    class Own:
        def reset(self):
            pass

    overrides = Overrides({"data.sets": [{"name": "a", "path": "math.jsonl", "factory": Own}]})
    assert overrides.values["data.sets"][0]["factory"].endswith(":Own")


async def test_a_batch_mixes_episodes_and_plain_samples_with_their_own_limits(tmp_path):
    plain = f'{MATH}, reward = "r.py:one", max_response_tokens = 7'
    game = 'name = "game", path = "other.jsonl", factory = "game.py:Game"'
    rl = '{mode = "sync", seed = 0, groups_per_step = 4, samples_per_prompt = 3, eval_prompts = 0}'
    limits = "{max_prompt_tokens = 600, max_response_tokens = 600}"
    resolved = job(plain, game, more=f"rl = {rl}\nrollout = {limits}")
    with opened(resolved) as inputs:
        model, context = CallingModel(inputs.codec), inputs.context
        async with (
            open_environment(resolved, context, inputs.codec, print) as environments,
            open_scorer(resolved, context, print, lambda: 0, environments) as judge,
        ):
            keys = {"config": resolved.sections, "source": inputs.source, "codec": inputs.codec}
            host = Host(tmp_path, model, steps=1, judge=judge, **keys)
            async with Running(host) as host.task:
                host.publish()
                await host.batch(60)
    alone = [r for r in model.requests if not r.affinity]
    assert [r.sampling["max_new_tokens"] for r in alone] == [7, 7]
    assert len(Path("calls").read_text().splitlines()) == 2 * 3 * CALLS


@pytest.mark.skipif(not HAS_SANDBOX, reason=NO_SANDBOX)
def test_the_coding_example_runs_its_tool_and_scores_the_last_reply(capfd):
    file = Path(__file__).parents[3] / "examples/coder/job.toml"
    answer = "```python\ndef digit_sum(n):\n    return sum(map(int, str(abs(n))))\n```"
    replies = [call_text("python", code="print(6 * 7); 1 / 0"), answer]
    keys = ["--model.hf_assets_path=model", "--data.chat_template_kwargs={}"]
    keys += ["--rollout.max_prompt_tokens=1000"]
    code = cli.main(["preview", str(file), "--json", *keys, *(f"--response={r}" for r in replies)])
    out, err = capfd.readouterr()
    assert code == 0, err
    found = json.loads(out)
    (seen,) = found["turns"][0]["messages"]
    assert seen["content"].startswith("42\n") and "ZeroDivisionError" in seen["content"]
    assert (found["reward"], found["replay_difference"]) == (1, "")
