"""Which evaluations are compared, and what a failed prompt counts."""

import json
import shutil

import pytest
from rollout_parts import EventList, Host, Running, ScriptedServing
from scripted_evaluation import evaluate

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.upgrade.evaluations import leave_note
from torchtitan_rl_ft.rollout.evaluation.exporting import PolicyExporter
from torchtitan_rl_ft.rollout.evaluation.log import EvaluationLog
from torchtitan_rl_ft.rollout.evaluation.run_exports import RunExports
from torchtitan_rl_ft.rollout.evaluation.series import series_of
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.weights.export.writer import RECORD_FILE, read_record

PROMPTS = [Prompt("1+1", "2")]


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "task").mkdir()
    (tmp_path / "task/reward.py").write_text("from scale import score\n")
    (tmp_path / "task/scale.py").write_text("def score(prompt, response): return 1\n")
    keys = ["--job.dump_folder=.", "--rl.reward=task/reward.py:score", "--export.best"]
    return lambda *more: resolve([*keys, *more])


def test_a_series_is_one_reward_on_one_set_of_prompts(job, tmp_path):
    assert series_of(job(), PROMPTS) == 0
    assert series_of(job(), [Prompt("1+1", "3")]) == 1
    assert series_of(job("--rl.reward=task/reward.py:score?plus=1"), PROMPTS) == 2
    assert series_of(job("--data.system_prompt=Hi"), PROMPTS) == 3
    shutil.copytree("task", "copy")
    for series, name in enumerate(("scale.py", "reward.py"), 4):
        (tmp_path / "task" / name).write_text("def score(prompt, response): return 2\n")
        assert series_of(job(), PROMPTS) == series
    assert series_of(job("--rl.reward=copy/reward.py:score", "--optimizer.lr=1"), PROMPTS) == 0


@pytest.mark.parametrize("change", [None, "key", "file", "prompts"])
def test_a_run_without_the_list_continues_its_series_unless_something_changed(
    job, tmp_path, change
):
    (tmp_path / "eval.json").write_text('{"answers": [{"prompt": "1+1", "answer": "2"}]}')
    code = loading.fingerprint([job().sections.rl.reward, ""])
    (tmp_path / "plugins").mkdir()
    (tmp_path / "plugins/history.json").write_text(json.dumps({"fingerprint": code}))
    if change == "file":
        (tmp_path / "task/reward.py").write_text("score = len\n")
    resumed = job("--rl.reward=math") if change == "key" else job()
    job().write()
    leave_note(job())
    assert series_of(resumed, PROMPTS * (2 if change == "prompts" else 1)) == bool(change)


async def test_a_new_series_evaluates_again_and_keeps_the_old_answers(tmp_path):
    host = Host(tmp_path, ScriptedServing(), steps=1, eval_prompts=4, eval_interval=1)
    async with Running(host) as ended:
        host.publish()
        await host.train()
        await ended
        old = json.loads(host.eval_path.read_text())
        log = EvaluationLog(RunFolder(tmp_path), host.journal, 1, 1, series=1)
        assert log.series_changed and log.awaits(1) and log.metrics(1) == {}
        await log.add(old | {"series": 1, "reward/floor": -3.0}, host.journal.history_ids[1])
        assert not log.awaits(1) and log.metrics(1)["eval/reward/initial"] is None
        assert EvaluationLog(RunFolder(tmp_path), host.journal, 1, 1, series=1).floor == -3.0
    assert json.loads((tmp_path / "eval/series-0-step-1.json").read_text()) == old


@pytest.mark.parametrize(
    ("results", "floor", "expected"),
    [
        ([1, 1, "dropped", "timeout"], 0, (1, 1, 2)),
        (["dropped", "timeout"], 0, (None, None, 2)),
        ([1, None], 0, (1, 1, 0)),
        ([1, "lowest"], 0, (0.5, 0.5, 0)),
        ([-7, -10, "lowest", "dropped"], 0, (-9, None, 1)),
        ([-8, "lowest"], -10, (-9, None, 0)),
    ],
)
def test_a_failed_answer_is_missing_unless_the_user_penalizes_it(results, floor, expected):
    record = evaluate(results, floor)
    assert (record["reward/mean"], record["accuracy"], record["missing_samples"]) == expected
    assert record["incomplete"] == bool(record["error"]) == bool(record["missing_samples"])


def test_what_other_functions_gave_a_missing_answer_is_left_out():
    record = evaluate([{"format": 0, "math": 1}, {"format": 1, "math": "KeyError: 'x'"}])
    assert (record["rewards/format/mean"], record["rewards/math/failed"]) == (0, 1)
    assert record["error"] == record["answers"][1]["failed"] == "KeyError: 'x'"
    assert record["answers"][1]["reward"] is None


async def test_each_series_has_its_best_export(job, tmp_path, monkeypatch):
    async def export(self, policy, target, extra, adapter):
        record = extra | policy.version.to_json()
        target.mkdir(exist_ok=True)
        (target / RECORD_FILE).write_text(json.dumps({**record, "written_by": "torchtitan_rl_ft"}))

    async def best_after(step, series, results):
        record = evaluate(results) | {"series": series}
        await RunExports(job(), None, EventList(), None).evaluated(
            ServedPolicy(1, Version(step, "t")), record
        )
        return read_record(tmp_path / "export_best")["step"]

    monkeypatch.setattr(PolicyExporter, "export", export)
    assert await best_after(1, 0, [1, 1, 0]) == 1
    assert await best_after(2, 0, [1, "lowest", "lowest"]) == 1
    assert await best_after(3, 1, [-9, "lowest", "lowest"]) == 3
    assert await best_after(4, 1, [-9, -9, -10]) == 4
    assert await best_after(5, 0, [1, 0, 0]) == 1
    assert read_record(tmp_path / "export_best_series_1")["step"] == 4


def test_a_damaged_list_does_not_reuse_the_number_of_a_series(job, tmp_path, caplog):
    (tmp_path / "eval").mkdir()
    (tmp_path / "eval/step-4.json").write_text('{"series": 2, "answers": []}')
    (tmp_path / "eval_series.json").write_text('{"dig')
    assert [series_of(job(), PROMPTS) for _ in range(2)] == [3, 3]
    assert caplog.text.count("eval_series.json is damaged") == 1


@pytest.mark.parametrize(
    ("keys", "stored"),
    [
        ("--rl.reward=math", "7eba8266ff68"),
        ("--rl.reward=task.py:score", "0761e266ba13"),
        ("--rl.reward=task.py:score --environment.error_reward=0", "fde343de8170"),
        ("--environment.factory=task.py:Game", "d5ae32dc6187"),
        (
            "--environment.factory=task.py:Game --environment.error_reward=-1 "
            "--environment.timeout_reward=0",
            "e89e6be3e895",
        ),
    ],
)
def test_a_series_of_release_0_5_continues(tmp_path, monkeypatch, keys, stored):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "task.py").write_text("def score(prompt, response): return 1\nclass Game: ...\n")
    series_of(resolve(["--job.dump_folder=.", *keys.split()]), PROMPTS)
    (digest,) = json.loads((tmp_path / "eval_series.json").read_text())["digests"]
    assert digest.startswith(stored)


def judged_by(model, *keys):
    groups = [{"name": "policy"}, {"name": "judge", "role": "frozen", "model": model}]
    keys = (*keys, f"--rollout.groups={json.dumps(groups)}") if model else keys
    return resolve(["--job.dump_folder=.", *keys])


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("--rl.reward=task.py:score", [0, 1, 0]),
        ("--environment.factory=verifiers:debate", [0, 1, 0]),
        ("--rl.reward=math", [0, 0, 0]),
    ],
)
def test_another_frozen_model_starts_a_series_if_any_code_can_ask_it(
    tmp_path, monkeypatch, key, expected
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "task.py").write_text("from an_installed_library import score\n")
    models = ("models/a", "models/b", "moved/a")
    assert [series_of(judged_by(model, key), PROMPTS) for model in models] == expected


@pytest.mark.parametrize(
    ("source", "model", "stored"),
    [
        ("score = len", "a", "89880a04d01f75ab823af354e952370064f8a99cafed819564ff69a33a881fed"),
        (
            "from torchtitan_rl_ft import Judge",
            "a",
            "0d6022fead35f4607834dbc19ac014b1eaa591f4418eb7490815730f0cee02cc",
        ),
        (
            "import torchtitan_rl_ft.rewards.judge",
            "a",
            "3e1a4fa666c8ba9f9c1753b5cf2cddd1229656793dbb08ef7bb7151ecc6a12a1",
        ),
        (
            "import torchtitan_rl_ft.rewards.judge",
            None,
            "6cbaf793aabf2f1d91b47247846e80f965ccaf368a3ddf679d455abe707ff86d",
        ),
    ],
)
def test_a_series_of_release_0_5_continues_only_with_its_judge(
    tmp_path, monkeypatch, source, model, stored
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "task.py").write_text(f"{source}\n")
    (tmp_path / "eval_series.json").write_text(json.dumps({"digests": [stored]}))
    key = "--rl.reward=task.py:score"
    judged_by(model, key).write()
    leave_note(judged_by(model, key))
    found = [series_of(judged_by(each, key), PROMPTS) for each in ("b", model, "b", model)]
    assert found == [1, 0, 1, 0]
