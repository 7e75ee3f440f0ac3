"""What a resume accepts and refuses, on the folder of a killed run of the first release."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from upgrade import harness
from upgrade.releases import FIRST, RELEASES

from torchtitan_rl_ft.config.derived.session_identity import frozen
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.automatic import PRECISION
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job import setup as job
from torchtitan_rl_ft.job.roles import supervisor
from torchtitan_rl_ft.models.files import INDEX_FILE, WEIGHTS_FILE
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.weights import model_digest

OWN = "--model.hf_assets_path=own"
MOMENTUM = [{"pattern": ".*", "optimizer_name": "SGD", "optimizer_kwargs": {"momentum": 0.9}}]


@pytest.fixture(autouse=True)
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.syspath_prepend(harness.PLUGIN)
    monkeypatch.setattr(supervisor, "run_job", lambda *_, **__: 0)
    shutil.copytree(harness.unpack(tmp_path) / "model", "own")


def configured(*keys):
    return resolve(["--job.config_file", *FIRST.job[1:], *keys])


def resume(*keys):
    assert supervisor.main(configured(*keys)) == 0


def refusal(*keys, start=supervisor.main):
    def contents():
        paths = (p for p in Path("run").rglob("*") if p.name != ".supervisor.lock")
        return {path: path.is_file() and path.read_bytes() for path in paths}

    before = contents()
    with pytest.raises(ConfigError) as error:
        start(configured(*keys))
    assert contents() == before
    return str(error.value)


def edit_json(path, **values):
    Path(path).write_text(json.dumps(json.loads(Path(path).read_text()) | values))


def test_an_unchanged_job_says_nothing(capsys):
    resume()
    resume()
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("start", [supervisor.main, job.join])
def test_changed_keys_are_listed_and_recorded(capsys, start):
    start(configured("--optimizer.beta2=0.5", "--rl.loss_norm=sample"))
    said = capsys.readouterr().err
    assert said.count("resuming with") == 2 and "optimizer.beta2 = 0.5 (was 0.95)" in said
    assert "again, because of the change of rl.loss_norm\n" in said and "warning" not in said
    assert Resolved.read("run").get("optimizer.beta2") == 0.5


def test_a_role_that_joins_a_running_job_cannot_change_what_it_learns(capsys):
    configured().run_folder.register("rollout", "")
    job.join(configured("--checkpoint.interval=77", "--fault_tolerance.replica_id=1"))
    assert capsys.readouterr().err.endswith("trainers follow: checkpoint.interval\n")
    with pytest.raises(ConfigError, match="a job with another optimizer.beta2.*job.dump_folder"):
        job.join(configured("--optimizer.beta2=0.5"))
    assert Resolved.read("run").get("optimizer.beta2") == 0.95


@pytest.mark.extended
@pytest.mark.parametrize(
    ("key", "value", "why"),
    [
        ("optimizer.param_groups", json.dumps(MOMENTUM), "no state for this optimizer"),
        ("fault_tolerance.semi_sync_method", "diloco", "no outer momentum"),
        ("checkpoint.initial_load_path", "/x", "began without"),
        ("training.steps", 1, "beyond this job's 1 steps"),
        ("model.flavor", "hf", "another model"),
        (
            "rl.data_source",
            "torchtitan_rl_ft.rollout.tasks.sorting:SortDigits",
            "the original data",
        ),
    ],
)
def test_a_key_that_stored_state_contradicts_is_refused(key, value, why):
    message = refusal(f"--{key}={value}")
    assert key in message and why in message


def test_the_configuration_of_a_failed_start_does_not_bind_the_run():
    configured(f"--optimizer.param_groups={json.dumps(MOMENTUM)}").write()
    resume("--recovery.allow_changes")


@pytest.mark.extended
@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize(
    ("part", "change"),
    [
        ("weights", lambda: shutil.copy(make_tiny_model("other", 1) / WEIGHTS_FILE, "own")),
        ("tokenizer", lambda: edit_json("own/tokenizer.json", normalizer={"type": "Lowercase"})),
        ("chat template", lambda: Path("own/chat_template.jinja").write_text("{{ messages }}")),
        ("config.json", lambda: edit_json("own/config.json", rms_norm_eps=0.5)),
    ],
)
def test_another_model_is_refused(part, change, in_place):
    if in_place:
        resume(OWN)
    change()
    assert f"differs in: {part}. " in refusal(OWN)
    assert f"differs in: {part}. " in refusal(OWN, start=job.join)


def test_a_refused_model_is_not_left_in_the_run_folder():
    resume(OWN)
    shutil.rmtree("run/model")
    assert "differs in: weights" in refusal("--model.init_seed=1")


def test_the_same_model_may_move_and_be_saved_again():
    resume(OWN)
    moved = Path("own").rename("moved")
    tensors = load_file(moved / WEIGHTS_FILE)
    for name, tensor in tensors.items():
        save_file({name: tensor}, moved / f"{name}.safetensors")
    (moved / WEIGHTS_FILE).unlink()
    (moved / INDEX_FILE).write_text(
        json.dumps({"weight_map": {n: f"{n}.safetensors" for n in tensors}})
    )
    edit_json(moved / "tokenizer.json")
    shutil.copytree("run", "a copy #1?")
    resume("--model.hf_assets_path=moved", "--job.dump_folder=a copy #1?")


def test_a_large_model_is_sampled_in_every_tensor(tmp_path, monkeypatch):
    def digest(name="small", where=slice(0)):
        tensors = {"large": np.zeros(4096, np.float32), "small": np.zeros(2, np.float32)}
        tensors[name][where] = 1
        save_file(tensors, tmp_path / WEIGHTS_FILE)
        return model_digest.weights_digest(tmp_path)

    monkeypatch.setattr(model_digest, "BLOCK_BYTES", 16)
    monkeypatch.setattr(model_digest, "SAMPLE_BYTES", 1024)
    assert len({digest(), digest("small", 1), digest("large", slice(4000, None))}) == 3
    assert digest("large", 5) == digest()  # not read


@pytest.mark.parametrize(
    ("keys", "dtype"), [([], "float32"), ([f"--{PRECISION}=bfloat16"], "bfloat16")]
)
def test_the_dtype_in_use_is_recorded(keys, dtype):
    job.join(
        resolve(
            [
                "--job.dump_folder=new",
                "--job.use_gpus=false",
                "--rollout.weight_transport=disk",
                *keys,
            ]
        )
    )
    assert Resolved.read("new").get(PRECISION) == dtype
    assert frozen(Resolved.read("new"))[PRECISION] == "bfloat16"  # as kept sessions have it


@pytest.mark.parametrize("release", [r for r in RELEASES if not r.script], ids=str)
def test_the_unchanged_job_of_a_release_keeps_its_samples(release, tmp_path, monkeypatch):
    (folder := tmp_path / "released").mkdir()
    monkeypatch.chdir(folder)
    harness.unpack(folder, release)
    found = job.resuming.Resume(resolve(["--job.config_file", *release.todays_job[1:]]))
    found.check()
    assert not [*found.consequences()] and "with the journal's batches" in found.position()
