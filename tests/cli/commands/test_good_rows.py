"""Rows from which the reward `code` cannot teach: the reference check, and `--good-rows`."""

import json
import os
from pathlib import Path

import pytest
from code_sandbox import needs_sandbox
from data_files import jsonl, write

from torchtitan_rl_ft.cli import dispatch

pytestmark = needs_sandbox

TESTS = ["assert f(1) == 2", "assert f(2) == 4"]
GOOD = [
    {"tests": TESTS, "solutions": ["f = abs", "```python\nf = lambda x: 2 * x\n```"]},
    {"tests": TESTS, "solutions": ["Double the number."]},
]
BAD = [{"tests": TESTS, "solutions": ["f = abs"]}, {"tests": ["assert not f(1)"], "solutions": []}]


@pytest.fixture(autouse=True)
def here(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", dict(os.environ, XDG_CACHE_HOME=str(tmp_path / "cache")))
    Path("job.toml").write_text('rl = {reward = "code", eval_prompts = 0}\ndata.path = "a.jsonl"')


def preview(rows, *words):
    write(Path("a.jsonl"), jsonl(*({"prompt": f"{n}>"} | row for n, row in enumerate(rows))))
    return dispatch.main(["preview", "job.toml", *words])


def test_the_reference_check_tries_rows(capsys):
    assert preview(GOOD) == 0 and "cannot teach" not in capsys.readouterr().err
    assert preview(GOOD + BAD) == 0
    said = capsys.readouterr().err
    assert (
        "2 of 4 sampled rows cannot teach" in said and "line 3: the row's own 'solutions'" in said
    )
    assert preview(BAD) == 2 and "--good-rows" in capsys.readouterr().err
    assert preview(BAD, "--rl.no-check-reward") == 0


def test_the_good_rows_are_written_for_a_later_job(capsys):
    assert preview([*BAD, *GOOD, {"tests": ["assert f("]}], "--good-rows", "good") == 0
    out, err = capsys.readouterr()
    assert "2 of 4 rows can teach" in out and "does nothing passes" in err and "never closed" in err
    written = map(json.loads, Path("good/train.jsonl").read_text().splitlines())
    assert list(written) == [{"prompt": f"{n}>"} | row for n, row in enumerate(GOOD, 2)]
    assert preview([], "--data.path=good", "--json") == 0
    assert json.loads(capsys.readouterr().out)["rows"] == 2


@pytest.mark.parametrize(
    ("rows", "words", "error"),
    [
        (BAD, ["new"], "a.jsonl can teach; correct"),
        (GOOD, ["a.jsonl"], "a.jsonl exists"),
        (GOOD, ["new", "--rl.reward=math"], 'with the reward "code"'),
    ],
)
def test_nothing_is_written_on_an_error(capsys, rows, words, error):
    assert preview(rows, "--good-rows", *words) == 2 and error in capsys.readouterr().err
    assert not Path("new").exists() and not list(Path().glob(".good-rows*"))
