"""Bad options, commands that lack a run's script, and launchers that start several scripts."""

import json
import os

import pytest

from torchtitan_rl_ft import ConfigError, cli, evaluate, preview
from torchtitan_rl_ft.cli.api import calling
from torchtitan_rl_ft.supervisor import library_env
from torchtitan_rl_ft.task.plugins import script_mark


@pytest.mark.parametrize(
    ("function", "options", "problem"),
    [
        (preview, {"response": 3}, "response must be a text"),
        (evaluate, {"prompts": 0}, "prompts must be an integer of at least 1"),
        (evaluate, {"split": "test"}, "split must be"),
        (evaluate, {"pass_reward": "high"}, "pass_reward must be a number"),
        (evaluate, {"overrides": {"rl.reward": lambda completions: 0}}, "is a run folder"),
    ],
)
def test_bad_options_are_refused(tmp_path, function, options, problem):
    with pytest.raises(ConfigError, match=problem):
        function(tmp_path, **options)


@pytest.mark.parametrize(
    ("note", "problem"),
    [
        ({"plugins": ["task.py:score"]}, "for task.py:score. Run the script again"),
        ({"names": ["task.BONUS"]}, "for task.py:score. Run the script again"),  # of release 0.5.0
    ],
)
def test_a_run_without_its_script_is_refused(tmp_path, capsys, note, problem):
    (tmp_path / script_mark.FILE).write_text(json.dumps(note))
    (tmp_path / "task.py").write_text("def score(prompt, response): ...")
    keys = [f"--job.dump_folder={tmp_path}", f"--rl.reward={tmp_path}/task.py:score"]
    assert cli.main(["run", "rl_ft_debug.toml", *keys]) == 2
    assert problem in capsys.readouterr().err


RANK = {"RANK": "0", "LOCAL_RANK": "0", "MASTER_ADDR": "node", "WORLD_SIZE": "2"}


@pytest.mark.parametrize("mark", library_env.LAUNCHER_MARKS)
def test_several_copies_under_a_launcher_are_refused(monkeypatch, capsys, mark):
    monkeypatch.setattr(os, "environ", {**os.environ, **RANK, mark: "no"})
    with pytest.raises(ConfigError, match="2 copies.*Start the script with `python`"):
        preview("rl_ft.toml")
    assert cli.main(["run", "rl_ft.toml"]) == 2
    assert "without a launcher" in capsys.readouterr().err


def test_one_process_leaves_its_launcher_and_srun_is_none(monkeypatch):
    monkeypatch.setattr(os, "environ", env := RANK | {"SLURM_PROCID": "0"})
    library_env.leave_launcher()
    assert env == RANK | {"SLURM_PROCID": "0"}
    env |= {"WORLD_SIZE": "1", "TORCHELASTIC_RUN_ID": "a", "CUDA_VISIBLE_DEVICES": "1"}
    assert "TORCHELASTIC_RUN_ID" not in library_env.with_defaults(env)
    library_env.leave_launcher()
    assert env == {"SLURM_PROCID": "0", "CUDA_VISIBLE_DEVICES": "1"}


@pytest.mark.parametrize(
    ("note", "mirror", "needed"),
    [
        (None, "", False),
        (None, "mirror", True),
        ({"plugins": ["task.py:score"]}, "", True),
        ({"plugins": ["task.py:score"], "aliases": {}}, "mirror", False),
    ],
)
def test_bytecode_is_digested_only_for_a_run_that_may_be_old(
    tmp_path, monkeypatch, note, mirror, needed
):
    monkeypatch.setattr(calling, "LOOK_S", None)
    (run := tmp_path / "run").mkdir()
    if note:
        (run / script_mark.FILE).write_text(json.dumps(note))
    keys = {"job.dump_folder": str(run), "checkpoint.mirror": mirror and str(tmp_path / mirror)}
    assert calling._may_need_bytecode("rl_ft_debug.toml", keys) is needed
