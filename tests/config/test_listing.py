"""Which keys `torchtitan check` lists on a terminal and in a pipe."""

import re

import pytest

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.config.schema.keys import load_schema

JOB = "[rl]\nseed = 7\nmode = 'sync'\n[data]\npath = 'a.csv'\n[checkpoint]\nkeep_latest_k = 10"


@pytest.fixture
def listed(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")
    (tmp_path / "job.toml").write_text(JOB)

    def listed(*options, terminal):
        monkeypatch.setattr("rich.console.Console.is_terminal", terminal)
        assert cli.main(["check", "--quick", "job.toml", *options]) == 0
        plain = re.sub(r"\x1b\[\d+m", "", capsys.readouterr().out)
        return set(re.findall(r"^\w+\.\w+", plain, re.M))

    return listed


def test_a_terminal_gets_the_keys_that_differ_from_their_defaults(listed):
    # 10 is the key's own default, but not the one with data.path.
    own = {"job.config_file", "rl.seed", "data.path", "checkpoint.keep_latest_k"}
    assert listed(terminal=True) == own


def test_a_pipe_and_the_flag_get_every_key(listed):
    every = {key.path for key in load_schema().all_keys() if key.is_listed}
    assert listed(terminal=False) == listed("--all-keys", terminal=True) == every
