"""`torchtitan eval --pass-rates` without engines, and the selection of its rows."""

import base64
import json
import os
import shutil
import tempfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import start_rules
from scripted_evaluation import filled
from vision_models import make_vision_model, picture, png

from torchtitan_rl_ft.base.events import evaluation_file
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.cli import dispatch
from torchtitan_rl_ft.config.derived.evaluation import EvalRequest
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.sections.data import DataSection
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.models.tiny import tiny_tokenizer
from torchtitan_rl_ft.rollout.evaluation.answers import Answer
from torchtitan_rl_ft.rollout.evaluation.record import record_of
from torchtitan_rl_ft.rollout.evaluation.sets import evaluation_sets
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy
from torchtitan_rl_ft.task.data import snapshot
from torchtitan_rl_ft.task.data.objects import stored_values
from torchtitan_rl_ft.task.data.prompt_source import DatasetSource
from torchtitan_rl_ft.task.data.stages import Border
from torchtitan_rl_ft.task.plugins.protocols import PluginContext

ROWS = [{"prompt": f"{n}>", "answer": n, "more": {"n": [n, None]}} for n in range(40)]
ROOMY = "--rollout.max_prompt_tokens=200", "--training.seq_len=512"


@pytest.fixture(autouse=True)
def here(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", dict(os.environ, XDG_CACHE_HOME=str(tmp_path / "cache")))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    write("rows.jsonl", ROWS)
    Path("job.toml").write_text("rl.samples_per_prompt = 4")


def write(name, rows):
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))


def read(name):
    return [json.loads(line) for line in Path(name).read_text().splitlines()]


def by_answer(prompt, sample):
    """Of 4 samples, the answer modulo 5 are right."""
    return {"math": float(sample < int(prompt.answer) % 5), "shaping": 1.0}


@pytest.fixture
def rate(monkeypatch):
    """Runs the command, with `result` in place of the engines and the rewards."""

    def command(*words, target="job.toml", result=by_answer):
        def start(job, *_):
            request = EvalRequest.of(job)
            with opened(job) as inputs:
                sets = evaluation_sets(inputs.source, job.sections, inputs.codec, request)
            answers = [
                filled(Answer(each.name, number, sample, prompt), result(prompt, sample))
                for each in sets
                for number, prompt in enumerate(each.prompts)
                for sample in range(each.samples)
            ]
            policy = ServedPolicy(1, Version(0, "t"))
            record = record_of(sets, answers, policy, 0, (request, job.sections))
            job.run_folder.latest_evaluation.write_bytes(evaluation_file.encode(record))
            return 0

        monkeypatch.setattr(dispatch, "_check_and_run", start)
        code = dispatch.main(["eval", str(target), *words, "--pass-rates=rated", *ROOMY])
        assert not list(Path().glob(".rated*"))
        return code

    return command


def prompts(*keys):
    """(training prompts, held-out prompts, warnings)"""
    with opened(resolve([*keys, *ROOMY])) as inputs:
        source = inputs.source
        return list(source.training_prompts()), source.held_out(-1), source.warnings


def answers(some):
    return [prompt.answer for prompt in some]


def test_a_second_stage_trains_on_the_selected_rows_and_keeps_the_evaluation(rate, capsys):
    train, held_out, _ = prompts("--data.path=rows.jsonl")
    assert rate("--data.path=rows.jsonl") == 0 and len(held_out) == 4
    assert read("rated/train.jsonl") == [ROWS[n] | {"pass_rate": n % 5 / 4} for n in answers(train)]
    assert "pass rates 36 rows in " in capsys.readouterr().out

    keys = "--data.path=rated", "--data.pass_rate=[0.25, 0.75]"
    again, kept, warnings = prompts(*keys)
    assert answers(again) == [n for n in answers(train) if n % 5 in (1, 2, 3)] and not warnings
    assert answers(kept) == answers(held_out)
    assert answers(prompts("--data.path=rated", "--rl.eval_prompts=0")[0]) == answers(train)
    for same in [keys[0], "--data.eval_split=test"], ["--data.path=rated/train.jsonl"]:
        assert answers(prompts(*same)[1]) == answers(held_out)
    with pytest.raises(ConfigError, match="has no column 'pass_rate'"):
        prompts("--data.path=rated/test.jsonl", keys[1])


def test_a_rated_folder_is_rated_again_with_the_same_held_out_rows(rate):
    assert rate("--data.path=rows.jsonl") == 0
    Path("rated").rename("first")
    assert rate("--data.path=first") == 0
    for name in "train.jsonl", "test.jsonl":
        assert read(f"rated/{name}") == read(f"first/{name}")


def test_a_later_stage_keeps_the_evaluation_also_when_the_folder_is_gone(rate, tmp_path):
    def stage(last, inputs=None, **keys):
        state = last and last.state_dict()
        source = DatasetSource(
            DataSection(**keys),
            PluginContext(0, tiny_tokenizer(), tmp_path),
            -1,
            state,
            inputs=inputs,
            stages=tmp_path / "stages",
            border=Border(7, state),
        )
        if state:
            source.load_state_dict(state)
        source.record_stage()
        return source

    first = stage(None, path="rows.jsonl")
    assert rate("--data.path=rows.jsonl") == 0
    keys = {"path": "rated", "pass_rate": [0.1, 0.9]}
    second = stage(first, **keys)
    (inputs := tmp_path / "run/inputs/job-1").mkdir(parents=True)
    for data in second.sets[""].opened.datasets:
        snapshot.save(data, inputs, None)
    shutil.rmtree("rated")
    for source in second, stage(second, inputs, **keys):
        assert answers(source.held_out(-1)) == answers(first.held_out(-1)) != []


def test_the_jobs_subset_and_evaluation_split_still_apply(rate):
    Path("set/main").mkdir(parents=True)
    write("set/main/train.jsonl", ROWS[:30])
    write("set/main/test.jsonl", ROWS[30:])
    same_prompts(rate, "set", "--data.subset=main", "--data.eval_split=test")


def test_a_shaped_total_does_not_decide_what_passes(rate, capsys):
    def shaped(prompt, sample):
        return {"solved": float(sample < 1), "tidy": 1.0}

    data, two = "--data.path=rows.jsonl", '--rl.reward=["r.py:solved", "r.py:tidy"]'
    Path("r.py").write_text("solved = tidy = lambda prompt, response: 1")
    for words, result in ([two], None), ([], shaped), ([], lambda prompt, n: 1 + n / 10):
        assert rate(data, *words, result=result) == 2 and not Path("rated").exists()
        assert "cannot tell which responses pass" in capsys.readouterr().err
    for words, result in (
        ([two, "--rl.judge_by=solved"], shaped),
        ([two, "--pass-reward=2"], shaped),
        ([], lambda prompt, n: 1 - n / 10),
    ):
        assert rate(data, *words, result=result) == 0
        assert {row["pass_rate"] for row in read("rated/train.jsonl")} == {0.25}
        shutil.rmtree("rated")


def test_rows_that_only_a_seed_tells_apart_are_refused(rate, capsys):
    write("rows.jsonl", [ROWS[0]] * 40)
    Path("game.py").write_text("class Game:\n    def reset(self): ...\n    def step(self, a): ...")
    assert rate("--data.path=rows.jsonl", "--environment.factory=game.py:Game", result=None) == 2
    assert "so a row has no rate" in capsys.readouterr().err


def test_a_row_that_was_not_scored_has_no_rate(rate):
    write("rows.jsonl", [*ROWS[:5], {"prompt": "9" * 300, "answer": 5}])
    results = [[1, 0, 0, "timeout"], [None] * 4, ["dropped"] * 4, [1, "lowest", 1, 1], [1, 0, None]]
    words = "--data.path=rows.jsonl", "--rl.eval_prompts=0"
    code = rate(
        *words,
        "--rollout.drop_long_prompts",
        result=lambda prompt, sample: [*results[prompt.answer], None][sample],
    )
    rates = [row["pass_rate"] for row in read("rated/train.jsonl")]
    assert (code, rates) == (1, [None, None, None, 0.75, 0.5, None])
    train, _, warnings = prompts("--data.path=rated", words[1], "--data.pass_rate=0,1")
    assert answers(train) == [3, 4] and "4 rows whose pass_rate is empty" in warnings[-1]


def test_some_rows_are_rated_again(rate):
    write("rows.jsonl", [row | {"Pass Rate": 0.123} for row in ROWS])
    assert rate("--data.path=rows.jsonl", "--prompts=7", "--pass-reward=1") == 0
    rows = read("rated/train.jsonl")
    assert len(rows) == 7 and all(row == ROWS[row["answer"]] | {"pass_rate": 1} for row in rows)


def test_each_set_of_a_mixture_has_its_own_files_and_range(rate, capsys):
    large = [{"question": f"q{n}", "label": n, "tests": ["x" * 200_000]} for n in range(20)]
    write("code.jsonl", large)
    sets = [{"name": "a", "path": "rows.jsonl"}, {"name": "b", "path": "code.jsonl"}]
    assert rate(f"--data.sets={json.dumps(sets)}") == 0
    assert "give a set its subfolder as path" in capsys.readouterr().out
    rows = read("rated/b/train.jsonl")
    assert rows == [large[r["label"]] | {"pass_rate": r["label"] % 5 / 4} for r in rows]
    assert len(rows) == 18 and len(list(Path("cache").rglob("*.rows"))) == 1
    sets = [{"name": "a", "path": "rated/a"}, {"name": "b", "path": "rated/b", "pass_rate": [1, 1]}]
    train, _, _ = prompts(f"--data.sets={json.dumps(sets)}", "--data.pass_rate=0,0")
    assert {(p.data_set, p.answer % 5) for p in train} == {("a", 0), ("b", 4)}
    sets[1]["path"] = "code.jsonl"
    with pytest.raises(ConfigError, match="data set b: .*code.jsonl has no column 'pass_rate'"):
        prompts(f"--data.sets={json.dumps(sets)}")


def test_the_tests_of_the_code_reward_are_kept(rate):
    cases = {"inputs": ["7\n" * 500_000], "outputs": ["7"]}
    rows = [{"question": f"q{n}", "input_output": json.dumps(cases)} for n in range(3)]
    write("code.jsonl", rows)
    sets = json.dumps([{"name": "apps", "path": "code.jsonl", "reward": "code"}])
    assert rate(f"--data.sets={sets}", result=lambda prompt, n: {"code": n % 2, "format": 1}) == 0
    assert read("rated/apps/train.jsonl") == [row | {"pass_rate": 0.5} for row in rows]


def same_prompts(rate, path, *keys):
    before = prompts(f"--data.path={path}", *keys)
    assert rate(f"--data.path={path}", *keys) == 0
    after = prompts("--data.path=rated", *keys)
    for old, new in zip(before[:2], after[:2], strict=True):
        assert [(p.text, p.answer) for p in old] == [(p.text, p.answer) for p in new] != []


def test_files_with_different_columns_stay_apart(rate):
    Path("b.csv").write_text("problem,solution\n" + "".join(f"p{n},{n}\n" for n in range(20)))
    same_prompts(rate, '["rows.jsonl", "b.csv"]')
    assert len(list(Path("rated").glob("train-*.jsonl"))) == 2


def test_the_padding_of_parquet_does_not_reach_the_model(rate):
    def row(n):
        call = {"function": {"name": "f", "arguments": {f"a{n % 2}": n}}}
        turns = [{"role": "assistant", "content": "", "tool_calls": [call]}]
        turns += [{"role": "tool", "content": "1"}, {"role": "user", "content": f"{n}?"}]
        return {"prompt": [{"role": "user", "content": "Go."}, *turns], "answer": n}

    pq.write_table(pa.Table.from_pylist(list(map(row, range(10)))), "rows.parquet")
    template = "{% for m in messages %}{{ m.content }}{{ m.tool_calls }}{% endfor %}"
    same_prompts(rate, "rows.parquet", f"--data.chat_template={template}")


@pytest.mark.parametrize("form", ["path", "paths", "bytes", "parquet", "message"])
def test_images_are_kept(rate, form):
    make_vision_model(Path("seeing"), "qwen2_5_vl")
    Path("in").mkdir()
    rows = []
    for n in range(10):
        Path(f"in/{n}.png").write_bytes(data := png(picture(n)))
        parts = [{"type": "image", "image": f"{n}.png"}, {"type": "text", "text": "What?"}]
        own = {
            "path": {"image": f"{n}.png"},
            "paths": {"images": ["0.png", None, f"{n}.png"]},
            "bytes": {"image": base64.b64encode(data).decode()},
            "parquet": {"image": {"bytes": data, "path": "gone.png"}},
            "message": {"prompt": [{"role": "user", "content": parts}]},
        }
        rows.append({"prompt": "What?", "answer": n} | own[form])
    if form == "parquet":
        pq.write_table(pa.Table.from_pylist(rows), "in/rows.parquet")
    else:
        write("in/rows.jsonl", rows)
    same_prompts(rate, "in", "--model.hf_assets_path=./seeing")
    assert read("rated/train.jsonl")[0].keys() == {*rows[0], "pass_rate"}


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "set data.path or data.sets"),
        (["--data.path=rows.jsonl", "--split=held-out"], "must not be held out"),
        (["--data.path=rows.jsonl", "--out=rated"], "separate folders"),
        (["--data.path=rows.jsonl", "--data.max_row_bytes=60"], "the row is too large"),
    ],
)
def test_refusals_come_before_any_work(rate, capsys, words, message):
    assert rate(*words, result=None) == 2 and message in capsys.readouterr().err
    assert not Path("rated").exists()


def test_a_run_gives_its_training_rows_and_never_its_held_out_ones(rate, capsys):
    job = resolve(["--data.path=rows.jsonl", "--job.dump_folder=run", *ROOMY])
    job.run_folder.create()
    job.write()
    for key in "--rl.eval_prompts=0", "--data.eval_fraction=0", "--data.path=./rows.jsonl":
        assert rate(key, "--step=0", target="run") == 2
        assert "might write the run's held-out prompts" in capsys.readouterr().err
    assert rate("--step=0", target="run") == 0
    train = answers(prompts("--data.path=rows.jsonl")[0])
    assert [row["answer"] for row in read("rated/train.jsonl")] == train


def test_python_types_that_a_file_would_lose_are_refused(rate, capsys):
    rows = [row | {"cell": (1, 2)} for row in ROWS]
    assert rate(f"--data.path={stored_values('data.path', rows)['data.path']}") == 2
    assert "cannot keep the Python types in 'cell'" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ([0, 1], r"none of the 36 training rows .* from 0.1 to 0.9 \(they have 0, 1\)"),
        ([None], "no training row has a pass_rate"),
        ([0.5, 50], "line 2: the pass_rate '50' is not a number from 0 to 1"),
        ([True], "is not a number"),
        (["easy"], "is not a number"),
    ],
)
def test_a_selection_that_cannot_work_is_refused(values, message):
    write("rows.jsonl", [r | {"pass_rate": values[n % len(values)]} for n, r in enumerate(ROWS)])
    with pytest.raises(ConfigError, match=message):
        prompts("--data.path=rows.jsonl", "--data.pass_rate=0.1,0.9")


def test_every_listed_file_needs_the_column():
    Path("a.csv").write_text("prompt,answer,Pass rate\na,1,0.5\nb,2,\nc,3,0\n")
    keys = "--data.pass_rate=0.1,0.9", "--rl.eval_prompts=0"
    assert [str(a) for a in answers(prompts("--data.path=a.csv", *keys)[0])] == ["1"]
    with pytest.raises(ConfigError, match="rows.jsonl has no column 'pass_rate'"):
        prompts('--data.path=["a.csv", "rows.jsonl"]', *keys)


@pytest.mark.parametrize("ends", ["0.5", "0.9,0.1", "10,90", "0,0.5,1"])
def test_a_range_has_two_rates_in_order(ends):
    job = resolve(["--data.path=rows.jsonl", f"--data.pass_rate={ends}"])
    (problem,) = start_rules.check(job).problems
    assert "pass_rate must be [lowest, highest]" in problem
