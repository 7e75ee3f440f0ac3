"""Runs that began with a release's recipe resume with today's recipe of that name."""

import json
import re
import shutil
from pathlib import Path

import pytest

from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job.resuming import Resume
from torchtitan_rl_ft.journal.store import Journal, NewGroup
from torchtitan_rl_ft.models.tiny import make_tiny_model, tiny_tokenizer
from torchtitan_rl_ft.rollout.plugins import open_source
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Response
from torchtitan_rl_ft.task.rewards.weighted import open_rewards

from .releases import FIFTH, FOURTH, RELEASES, THIRD

DENSE, MOE = "qwen3_8b_math.toml", "qwen3_30b_a3b_math.toml"
RELEASED = [
    file for release in RELEASES for file in sorted(release.folder.glob("configs/*_math.toml"))
]
PLUG_IN = [
    "--rl.data_source=torchtitan_rl_ft.job.upgrade.math_problems:MathProblems?path=data/math.jsonl",
    "--data.path=",
]
ANSWERS = {r"\frac{1}{2}": "0.5", 7: "7", 1e-07: "10^{-7}", "(3, 4)": "(3,4)"}


@pytest.fixture(autouse=True)
def problems(tmp_path, monkeypatch):
    """Rows written for this test, in the columns of MATH-500."""
    monkeypatch.chdir(tmp_path)
    rows = [
        {
            "problem": f"Let $S = \\{{{i}, x^{{answer}}\\}}$.\nFind $\\frac{{x}}{{2}}$. ",
            "solution": "Halving both sides of the equation gives the result.",
            "answer": answer,
            "subject": "Algebra",
            "level": 1 + i % 5,
            "unique_id": f"train/algebra/{i}.json",
        }
        for i, answer in enumerate([*ANSWERS] * 30)
    ]
    Path("data").mkdir()
    Path("data/math.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    make_tiny_model(tmp_path / "model", 0)
    Path("model/chat_template.jinja").write_text(
        "{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}<assistant>"
    )


def job(file, *keys):
    fixed = "--model.hf_assets_path=./model", "--job.dump_folder=run"
    return resolve([f"--job.config_file={file}", *fixed, *keys])


def stored_by_its_release(file, *keys, name=""):
    """The job of a recipe that was shipped as `file`, and that its command called `name`."""
    path = job(file, *keys).write()
    stored = json.loads(path.read_text().replace(str(file), name or file.name))
    del stored["format"]
    for key in ("routing_replay", "routes_from"):  # these releases had neither
        del stored["values"]["rl"][key], stored["origins"][f"rl.{key}"]
    path.write_text(json.dumps(stored))
    return Resolved.read(path)


def context():
    return PluginContext(0, tiny_tokenizer(), Path("model"))


def source(resolved):
    return open_source(resolved.sections, context())


def every_prompt(resolved):
    opened = source(resolved)
    return {prompt.text: prompt for prompt in [*opened.next(120), *opened.held_out(100)]}


def differences(one, other):
    keys = one.origins.keys() - {"job.config_file"}
    return {key for key in keys if one.get(key) != other.get(key)}


def begin_run(resolved):
    """Store a journal that has drawn prompts. Returns the source at that position."""
    opened = source(resolved)
    with Journal.open(resolved.run_folder.journal, events=EventList()) as journal:
        groups = [NewGroup({"text": prompt.text}) for prompt in opened.next(5)]
        journal.issue(groups, opened.state_dict())
    return opened


@pytest.mark.extended
@pytest.mark.timeout(120)
async def test_the_reward_scores_as_the_released_one():
    assert job(MOE).get("rl.reward") == job(DENSE).get("rl.reward")
    texts = {prompt.answer: text for text, prompt in every_prompt(job(DENSE)).items()}
    for resolved in job(DENSE), stored_by_its_release(THIRD.folder / "configs" / DENSE):
        prompts, rewards = every_prompt(resolved), await open_rewards(resolved, context(), print)
        try:
            for answer, right in ANSWERS.items():
                replies = [Response(rf"\boxed{{{text}}}", [], "stop") for text in (right, "9")]
                assert (await rewards.judge(prompts[texts[answer]], replies)).rewards == [1, 0]
        finally:
            await rewards.close()


@pytest.mark.parametrize("file", RELEASED, ids=lambda file: f"{file.parents[1].name}-{file.stem}")
@pytest.mark.parametrize("keys", [[], ["--data.path=data/math.jsonl"]], ids=["plain", "own_data"])
def test_a_run_of_a_released_recipe_continues_with_its_prompts(file, keys):
    old = stored_by_its_release(file, *keys)
    began = begin_run(old)
    for _ in range(2):  # the first resume replaces the stored configuration
        new = job(file.name, *keys)
        Resume(new).check(data="always")
        new.write()
        continued = source(new)
        continued.load_state_dict(began.state_dict())
        assert continued.next(150) == began.next(150)
        assert continued.held_out(100) == began.held_out(100)
        assert new.get("rl.reward") == old.get("rl.reward")


def test_the_name_of_a_removed_plugin_gets_its_remedy():
    named = job(THIRD.folder / "configs" / DENSE)
    with pytest.raises(ConfigError, match="MathProblems.* no longer exists: set data.path"):
        source(named)


def test_a_new_run_keeps_the_data_section_when_its_file_moves_or_its_reward_changes():
    (first := job(DENSE)).write()
    begin_run(first)
    shutil.copy("data/math.jsonl", "moved.jsonl")
    for key, value in {"data.path": "moved.jsonl", "rl.reward": "exact_match"}.items():
        resumed = job(DENSE, f"--{key}={value}")
        Resume(resumed).check()
        assert differences(resumed, first) == {key}


@pytest.mark.parametrize(
    ("first", "second", "began_with"),
    [([], PLUG_IN, "data.path"), (PLUG_IN, [], "rl.data_source")],
)
def test_a_run_cannot_change_between_the_two_readers(first, second, began_with):
    (began := job(DENSE, *first)).write()
    begin_run(began)
    with pytest.raises(ConfigError, match=f"the run was started with {began_with}"):
        Resume(job(DENSE, *second)).check()


@pytest.mark.parametrize(
    ("file", "key"),
    [
        (FIFTH.folder / "configs" / MOE, "rl.routing_replay"),
        (FOURTH.folder / "configs/qwen3_gsm8k_1gpu.toml", "rollout.engine_args"),
        (FOURTH.folder / "configs/qwen3_4b_lora_1gpu.toml", "rollout.engine_args"),
    ],
)
def test_a_run_keeps_what_its_recipe_has_changed_until_the_user_sets_it(file, key):
    data = "--data.path=data/math.jsonl", "--data.subset=", "--data.eval_split="
    todays = job(file.name, *data).get(key)
    begin_run(old := stored_by_its_release(file, *data))
    for _ in range(2):  # the first resume replaces the stored configuration
        new = job(file.name, *data)
        assert Resume(new).changes() == []
        assert new.get(key) == old.get(key) != todays
        new.write()
    assert job(file.name, *data, f"--{key}={json.dumps(todays)}").get(key) == todays


@pytest.mark.parametrize(
    "folder", ["/lost/torchtitan_rl_ft", "torchtitan_rl_ft", "other/torchtitan_rl_ft"]
)
def test_a_run_keeps_the_values_of_a_recipe_that_it_named_in_another_installation(folder):
    file = FIFTH.folder / "configs" / MOE
    Path("other/torchtitan_rl_ft/configs").mkdir(parents=True)
    shutil.copy(file, "other/torchtitan_rl_ft/configs")
    begin_run(stored_by_its_release(file, name=f"{folder}/configs/{MOE}"))
    assert job(MOE).where("rl.routing_replay").endswith("= False (kept from the run's start)")


@pytest.mark.parametrize("name", [DENSE, f"mine/{DENSE}"])
def test_a_copy_of_a_recipe_keeps_the_values_of_its_user_in_another_working_folder(name):
    text = (FIFTH.folder / "configs" / DENSE).read_text()
    (copy := Path("copy.toml")).write_text(text.replace("[rl]\n", "[rl]\nreward_workers = 5\n"))
    run = stored_by_its_release(copy.absolute(), name=name)
    assert run.get("rl.reward_workers") == 5 and run.given("rl.reward_workers")


def test_a_run_keeps_the_defaults_that_a_kept_value_would_change():
    """Without today's `data.path`, and on a host without the model, the job has other defaults."""
    key = "comm.train_timeout_seconds"
    file = THIRD.folder / "configs" / DENSE
    before = job(file).get(key)
    begin_run(stored_by_its_release(file))
    shutil.rmtree("model")
    assert job(DENSE).get(key) == before


def test_a_run_keeps_a_default_that_todays_recipe_states_and_its_own_file_does_not():
    file, key = FIFTH.folder / "configs" / DENSE, "rl.eval_interval"
    (copy := Path("copy.toml")).write_text(re.sub(r"(?m)^eval_interval.*", "", file.read_text()))
    begin_run(stored_by_its_release(copy.absolute(), name=DENSE))
    path, stated = Path("run/config.resolved.json"), job(DENSE, "--job.dump_folder=new").get(key)
    stored = json.loads(path.read_text())
    stored["values"]["rl"]["eval_interval"] = stated  # as if it had been the default
    path.write_text(json.dumps(stored))
    assert job(copy).get(key) == stated != job(copy, "--job.dump_folder=new").get(key)
