"""An empty machine continues from the mirror that a release wrote on another host."""

import json
import sys

import pytest

from torchtitan_rl_ft.rollout.dumps import load_dump

from .harness import Workspace, unpack_mirror
from .releases import FIFTH, FOURTH, SIXTH
from .script_run import assert_rewards_are_the_scripts
from .stored_mirror import manifest_of

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

SCRIPT = """
import dataclasses, json, sys, torchtitan_rl_ft
result = torchtitan_rl_ft.run(sys.argv[1], sys.argv[2:])
with open("result.json", "w") as file:
    json.dump(dataclasses.asdict(result) | {"ok": result.ok}, file, default=str)
"""


def content(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir()}


@pytest.mark.parametrize(
    ("same_path", "changes"),
    [(False, []), (True, ["--optimizer.lr=1e-3"])],
    ids=["another_path", "same_path_and_changed_key"],
)
def test_the_killed_run_continues_and_is_uploaded(workspace, tmp_path_factory, same_path, changes):
    lost = Workspace(tmp_path_factory.mktemp("lost"), FOURTH).restore().metrics()
    mirror = unpack_mirror(workspace.path, same_path=same_path)
    released = manifest_of(mirror)
    workspace.start(*FOURTH.todays_job, "--training.steps=8", *changes)
    assert workspace.exit_code() == 0, workspace.log()

    metrics = workspace.metrics()
    assert metrics[:3] == lost[:3]
    for name in ("reward/mean", "kl/mean", "grad_norm"):  # the mirror lacked step 5
        assert metrics[4][name] == pytest.approx(lost[4][name], rel=1e-3), name
    assert metrics[-1]["eval/series"] == 0
    ledger = workspace.json("report", "run", "--ledger")
    assert ledger["ok"] and [commit["step"] for commit in ledger["history"]] == [*range(1, 9)]
    assert ledger["history"][3]["token"] == released["history_id"]

    uploaded = manifest_of(mirror)
    assert (uploaded["run"], uploaded["step"]) == (released["run"], 8)
    (export,) = mirror.glob("export-step-8-*")
    assert content(export) == content(workspace.run / "export")


@pytest.mark.parametrize("release", [FIFTH, SIXTH], ids=str)
def test_the_unchanged_script_continues_its_run_at_another_path(
    tmp_path, tmp_path_factory, release
):
    lost = Workspace(tmp_path_factory.mktemp("lost"), release).restore()
    with Workspace(tmp_path, release) as workspace:
        released = manifest_of(mirror := unpack_mirror(tmp_path, release))
        workspace.start_job("--training.steps", 5)
        assert workspace.exit_code() == 0, workspace.log()
    before, after = (load_dump(w.run / "rollouts/5.safetensors") for w in (lost, workspace))
    assert [s.prompt_ids for s in after.samples()] == [s.prompt_ids for s in before.samples()]
    assert_rewards_are_the_scripts(release, after)
    assert (manifest_of(mirror)["run"], manifest_of(mirror)["step"]) == (released["run"], 5)


def test_the_settings_of_a_script_are_not_lost_with_its_machine(tmp_path):
    """A mirror holds no settings, and says that the run needs them."""
    with Workspace(tmp_path, SIXTH) as workspace:
        unpack_mirror(tmp_path, SIXTH)
        workspace.output("download", "mirror", "run")
        workspace.start("run", "--run-folder", "run", "--rl.reward", "grading:bonus")
        assert workspace.exit_code() == 2 and "Run the script again" in workspace.log(), (
            workspace.log()
        )


def test_an_edited_reward_may_continue_a_mirror_that_records_no_code(workspace):
    unpack_mirror(workspace.path)
    reward = workspace.path / "reward.py"
    assert "/ 3" in reward.read_text()
    reward.write_text(reward.read_text().replace("/ 3", "/ 30"))
    done = workspace.command("check", "job.toml", "--job.dump_folder", "run")
    assert done.returncode == 0 and "continues from" in done.stderr, done.stderr
    reward.write_text("import not_installed")
    keys = "--job.dump_folder", "run", "--data.same_question", "prompt"
    done = workspace.command("check", "job.toml", *keys)
    assert done.returncode == 2 and "not_installed" in done.stderr, done.stderr


def test_another_experiment_is_refused(workspace):
    released = manifest_of(mirror := unpack_mirror(workspace.path))
    workspace.start(*FOURTH.todays_job, "--optimizer.lr=1e-3")
    assert workspace.exit_code() == 2 and "optimizer.lr" in workspace.log()
    assert manifest_of(mirror) == released


def test_a_script_gets_the_result_of_the_completed_run(workspace):
    mirror = unpack_mirror(workspace.path, completed=True)
    steps = manifest_of(mirror)["tip"]
    (weights,) = map(content, mirror.glob("export-step-*"))
    script = (sys.executable, "-c", SCRIPT)
    workspace.start(*FOURTH.todays_job[1:], "--training.steps", steps, program=script)
    assert workspace.exit_code() == 0, workspace.log()

    result = json.loads((workspace.path / "result.json").read_text())
    expected = {"ok": True, "outcome": "completed", "exit_code": 0, "steps": steps, "ettr": None}
    expected |= {"export_path": f"{workspace.run}/export", "adapter_path": None}
    expected |= {"best_export_path": f"{workspace.run}/export_best"}
    assert {name: result[name] for name in expected} == expected
    assert [row["step"] for row in result["metrics"]] == [*range(1, steps + 1)]
    scores = {"step", "reward", "accuracy", "prompts", "unjudged", "k", "pass_at_k"}
    assert result["evaluations"][-1].keys() >= scores
    assert result["faults"][-1].keys() >= {"role", "parts", "cause", "step", "lost_s", "recovered"}
    for export in (workspace.run / "export", max(mirror.glob("export-step-*"))):
        assert content(export)["model.safetensors"] == weights["model.safetensors"]
