"""`run` refuses a misspelled plug-in without running it, and no valid one."""

from pathlib import Path

import pytest

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.checks import plugin_names
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.job.roles import supervisor


@pytest.fixture(autouse=True)
def code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delattr(supervisor, "main")
    Path("own/inner").mkdir(parents=True)
    Path("own/inner/task.py").write_text("def score(scor): ...\nraise SystemExit")


@pytest.mark.parametrize(
    ("key", "words"),
    [
        ("rl.reward=maths", "built in: exact_match, math, code"),
        ("rl.reward=tsak.py:score", "does not exist"),
        ("rl.reward=math,own/inner/task.py:scor", "no 'scor' to call; did you mean 'score'?"),
        ("rl.reward=onw.task:score", "No module named 'onw'"),
        ("rl.filter=own.inner.tsak:score", "No module named 'own.inner.tsak'"),
        ("rl.loss_function=own.inner.task:scor", "no 'scor'"),
        ("rl.data_source=torchtitan_rl_ft.rollout.tasks.sorting:SortDigit", "mean 'SortDigits'"),
        ("environment.agent=own/inner/task.py:scor", "no 'scor'"),
    ],
)
def test_a_misspelled_name_is_refused(key, words, capsys):
    assert cli.main(["run", "rl_ft.toml", f"--{key}"]) == 2
    said = capsys.readouterr().err
    assert words in said and said.count("error:") == 1 and not Path("outputs").exists()


@pytest.mark.parametrize(
    ("source", "keys"),
    [
        ("from other import *", ""),
        ("try:\n from a import b as f\nexcept ImportError: ...", ""),
        ("def __getattr__(name): ...", ""),
        ("globals()['f'] = len", ""),
        ("def make():\n global f\n f = len\nmake()", ""),
        ("import sys; sys.path.append(x); f = len", "--rl.filter=elsewhere:g"),
        ("f = len", "--rl.filter=task:score"),
        ("f = len", "--rl.filter=own.own:f"),
        ("f = len", "--rl.filter=os.path:join"),
        ("f = len", "--environment.factory=skyrl:own/inner/odd.py:Maze"),
        ("f = len", "--environment.agent=elsewhere:g --environment.python=python3"),
    ],
)
def test_an_odd_name_is_left_to_its_role(source, keys):
    Path("own/inner/odd.py").write_text(source)
    Path("own/own.py").write_text("f = len")
    job = resolve(["--rl.reward=own/inner/odd.py:f", *keys.split()])
    assert list(plugin_names.findings(Start(job, Command.RUN))) == []
