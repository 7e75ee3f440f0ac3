"""The examples run, learn, and print no warning.

Those with a pretrained model get one replica group and one engine, and so leave memory for other
tests. The guide's tests run `mixture`, which has the rows and the reward of `own_data`, and the
default layout. `agent` and `textarena` play an episode in tests of their own. `ray` runs in
tests/cluster, and `slurm` in `make slurm`. `gsm8k` needs a GPU, and `kubernetes` a cluster."""

import json
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from job_run import COMMAND, SUPERVISOR, Job
from job_warnings import warnings_of
from jupyter_client import BlockingKernelClient
from jupyter_client.connect import write_connection_file
from pretrained import require_model, require_smollm2

from torchtitan_rl_ft.base.events.log import Kind

EXAMPLES = Path(__file__).parents[2] / "examples"
SCRIPT = EXAMPLES / "script/train.py"
SMALL = {
    "fault_tolerance.replica_groups": 1,
    "rollout.engines": 1,
    "recovery.memory_snapshot": False,
}
ONE_OF_EACH = [f"--{key}={json.dumps(value)}" for key, value in SMALL.items()]
ONE_STEP = "--training.steps=1", "--rl.groups_per_step=2", "--rl.eval_prompts=2", *ONE_OF_EACH

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1300)]


def run(name, folder, *overrides, timeout_s=1200, **env):
    with Job(folder) as job:
        words = str(EXAMPLES / name / "job.toml"), f"--job.dump_folder={folder}"
        job.spawn(SUPERVISOR, *COMMAND, "run", *words, "--job.use_gpus=false", *overrides, **env)
        assert job.end(timeout_s=timeout_s) == 0, job.story()
    assert job.audit().ok and warnings_of(job) == []
    return job


def small_script(steps):
    keys = {"training.steps": steps} | SMALL
    before, after = SCRIPT.read_text().split('"training.steps": 8')
    return f"{before}**{keys}{after}"


def test_own_loss(tmp_path):
    job = run("own_loss", tmp_path / "run")
    assert job.events(Kind.EVAL)[-1].data["reward"] > job.metrics()[0]["reward/mean"] + 0.4


def test_the_student_of_distillation_learns(tmp_path):
    make_models = [sys.executable, EXAMPLES / "distillation/make_models.py"]
    subprocess.run(make_models, cwd=tmp_path, check=True)
    job = run("distillation", tmp_path / "run")
    assert not job.audit().dropped
    first, *_, last = job.metrics()
    answers = json.loads((job.folder.path / "eval.json").read_text())["answers"]
    accuracy = sum(each["response"] == each["answer"] for each in answers) / len(answers)
    print(f"KL {first['kl/mean']:.2f} to {last['kl/mean']:.2f}, held-out accuracy {accuracy}")
    assert last["kl/mean"] < first["kl/mean"] / 4 and accuracy >= 0.6
    assert last["reward/mean"] > first["reward/mean"] + 0.4
    assert last["skipped_samples"] == 0 and "signal" not in job.err()


def test_smollm2_learns_with_lora(tmp_path):
    require_smollm2()
    job = run("lora", tmp_path / "run", "--training.steps=5", *ONE_OF_EACH)
    before, after = (event.data["reward"] for event in job.events(Kind.EVAL))
    assert after > before + 0.3


@pytest.mark.timeout(2500)
def test_smolvlm_learns_from_its_pictures(tmp_path):
    """A constant answer scores 0.25."""
    require_model("HuggingFaceTB/SmolVLM-256M-Instruct")
    example = shutil.copytree(EXAMPLES / "images", tmp_path / "images")
    runpy.run_path(str(example / "draw.py"), run_name="__main__")
    job = run(example, tmp_path / "run", "--training.steps=12", *ONE_OF_EACH, timeout_s=2400)
    before, after = (event.data["reward"] for event in job.events(Kind.EVAL))
    assert after > max(before + 0.2, 0.6)


def test_one_step_of_lookup(tmp_path):
    """Its benchmark trains it to the end."""
    require_smollm2()
    (row,) = run("lookup", tmp_path / "run", *ONE_STEP).metrics()
    assert row["episodes/calls"] > row["episodes/finished"] / 2 and row["grad_norm"] > 0


def test_the_script_runs_in_a_jupyter_kernel(tmp_path):
    require_smollm2()
    (tmp_path / "outputs").mkdir()
    file, _ = write_connection_file(str(tmp_path / "kernel.json"), ip="127.0.0.1", key=b"test")
    client = BlockingKernelClient(connection_file=file)
    client.load_connection_file()

    def execute(cell):
        shown = []
        reply = client.execute_interactive(cell, timeout=400, output_hook=shown.append)["content"]
        return "".join(m["content"].get("text", "") for m in shown) + reply.get("evalue", "")

    with Job(tmp_path / "outputs/sums") as job:
        command = ("env", "-C", str(tmp_path), sys.executable, "-m", "ipykernel", "-f", file)
        env = {"JPY_SESSION_NAME": "sums.ipynb", "IPYTHONDIR": str(tmp_path)}
        env["PYTHONWARNINGS"] = "ignore:IProgress not found"  # from the script's import of datasets
        job.spawn("kernel", *command, **env)
        client.start_channels(hb=False)  # a slow start would count as a death
        try:
            client.wait_for_ready(timeout=60)
            cells = small_script(steps=2).split("\n\n\n")
            shown = "".join(map(execute, cells))
            assert "step 2/2" in shown and f"completed {job.folder.export}" in shown, shown
            job.assert_whole()
            warnings = warnings_of(job, shown, job.err("kernel"))
            assert [line for line in warnings if not line.startswith("[IPKernelApp]")] == []
            assert {"rewards/correct/mean", "rewards/brief/mean"} <= job.metrics()[-1].keys()

            execute("def ranks(rewards):\n    return 1 / 0")
            keys = '{"rl.advantage_function": ranks, "job.dump_folder": "other"}'
            shown = execute(f'torchtitan_rl_ft.run("rl_ft_debug.toml", {keys})')
            assert "division by zero (Cell In[5]:2)" in shown, shown
        finally:
            client.stop_channels()
