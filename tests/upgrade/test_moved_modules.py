"""What runs stored before the package had parts."""

import base64
import importlib.util
import pickle
import subprocess
import sys
from types import SimpleNamespace

import pytest

from torchtitan_rl_ft import Judge, Prompt, cli
from torchtitan_rl_ft.cli.api.contents import Contents
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job import inputs
from torchtitan_rl_ft.job.experiment import Experiment
from torchtitan_rl_ft.job.preflight.checks import keys
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.preflight.table import Command
from torchtitan_rl_ft.job.upgrade.mirror import experiment_of
from torchtitan_rl_ft.job.upgrade.tables import MOVED
from torchtitan_rl_ft.task.environments import seeding
from torchtitan_rl_ft.task.environments.hosting import EnvironmentHost
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.sources import Sources

OLD_IMPORTS = """
import torchtitan_rl_ft.rewards.judge
from torchtitan_rl_ft.environments import protocol
from torchtitan_rl_ft.environments.protocol import Busy
from torchtitan_rl_ft.rollout.protocols import GroupFilter, Prompt, Reward

def found():
    assert Prompt is torchtitan_rl_ft.Prompt
    assert (Busy, protocol.warn) == (torchtitan_rl_ft.Busy, torchtitan_rl_ft.warn)
    return torchtitan_rl_ft.rewards.judge.Judge is torchtitan_rl_ft.Judge
"""


def test_every_module_has_moved_to_one_that_exists():
    modules = [new.partition(":")[0] for new in MOVED.values() if "." in new]
    assert [module for module in modules if not importlib.util.find_spec(module)] == []


@pytest.mark.parametrize(
    ("reward", "module"),
    [("math", "math"), ("exact_match", "answers"), ("code", "programs.reward")],
)
def test_a_built_in_reward_keeps_its_digest(reward, module):
    code = loading.code_of(PluginSpec.parse(reward), Sources())
    assert code == [f"torchtitan_rl_ft.rewards.{module}".encode()]


def test_a_scripts_object_names_our_types_as_it_did():
    found = Contents("reward", [Prompt, Judge], bytecode=True)
    assert found.modules == {"torchtitan_rl_ft.plugins.protocols", "torchtitan_rl_ft.rewards.judge"}
    assert found.digest == "dc95165d21a3298f3dccaaec9e7e151b"  # computed by 0.5.0


def test_a_moved_plug_in_is_the_same_experiment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    old, new = (
        resolve([f"--rl.data_source=torchtitan_rl_ft.{part}upgrade.math_problems:MathProblems"])
        for part in ("", "job.")
    )
    assert experiment_of(old, Sources()) == experiment_of(new, Sources())
    assert Experiment.of(old, Sources(), 0) == Experiment.of(new, Sources(), 0)


def test_the_snapshot_of_an_environment_is_restored():
    prompt, restored = Prompt("1+1", "2"), []
    written = pickle.dumps((prompt, seeding.save()), 0)
    old = written.replace(b".task.plugins.", b".plugins.")
    host = SimpleNamespace(_environment=SimpleNamespace(load_state_dict=restored.append))
    EnvironmentHost.restore(host, base64.b64encode(old).decode())
    assert old != written and restored == [prompt]


def test_a_plug_in_keeps_the_imports_that_the_manual_taught(tmp_path):
    (tmp_path / "own.py").write_text(OLD_IMPORTS)
    program = f"from {loading.__name__} import find; assert find('rl.reward', 'own.py:found')()"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


def test_a_new_run_may_not_have_those_imports(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.py").write_text(OLD_IMPORTS)
    assert cli.main(["preview", "rl_ft_debug.toml", "--rl.reward=own.py:found"]) == 2
    assert "own.py imports torchtitan_rl_ft.environments.protocol" in capsys.readouterr().err


def test_a_resume_may_keep_those_imports_but_not_gain_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(keys, "holds_run", lambda job: True)
    own, job = tmp_path / "own.py", resolve(["--rl.reward=own.py:found", "--job.dump_folder=run"])
    job.write()

    def is_refused_after(source):
        own.write_text(source)
        inputs.freeze(job)
        own.write_text(OLD_IMPORTS)
        return any(keys.moved_imports(Start(job, Command.CHECK)))

    assert not is_refused_after(OLD_IMPORTS)
    assert is_refused_after("def found(): ...")
    monkeypatch.setattr(keys, "is_due", lambda run: True)  # its inputs may lack imported files
    assert not is_refused_after("def found(): ...")
