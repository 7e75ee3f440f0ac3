"""`check` names what `run` refuses, in the same words, on the folder of a killed run."""

import contextlib
import errno
import json
import os
import pkgutil
import re
import shutil
import socket
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors.numpy import load_file, save_file
from upgrade import harness
from upgrade.releases import FIRST

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.session_folder import ServingAt, SessionRecord
from torchtitan_rl_ft.cli.commands.check import INVALID, WOULD_REFUSE
from torchtitan_rl_ft.cli.commands.evaluate import model as evaluated
from torchtitan_rl_ft.config.derived.session_identity import frozen
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job import preflight
from torchtitan_rl_ft.job.preflight import host_check
from torchtitan_rl_ft.job.preflight.table import TABLE
from torchtitan_rl_ft.job.roles import rollout, serving, supervisor
from torchtitan_rl_ft.job.run_lock import exclusive
from torchtitan_rl_ft.job.session import GPUS_FILE, Session
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model
from torchtitan_rl_ft.weights.export.card import model_card

pytestmark = pytest.mark.timeout(120)

NEW = "--job.dump_folder=new"
OWN = "--model.hf_assets_path=own"
MEMORY = "--rollout.weight_transport=memory"
NGRAM = '--rollout.engine_args=["--speculative-algorithm=NGRAM"]'


class Scene:
    """Each method changes the surroundings of the job, and may return more keys for it."""

    def __init__(self, patch, stack):
        self.patch, self.stack = patch, stack

    def untouched(self):
        pass

    def closed_state(self):
        self.patch.setenv("XDG_STATE_HOME", str(Path("job.toml").absolute()))

    def locked(self):
        self.stack.enter_context(exclusive(RunFolder("run")))

    def locked_elsewhere(self):
        self.locked()
        Path("run/.supervisor.lock").write_text("old-head")

    def without_locks(self):
        def lock(*_, **__):
            raise OSError(errno.ENOLCK, "No locks available")

        self.patch.setattr(files, "lock", lock)

    def without_journal(self):
        shutil.rmtree("run/journal")

    def other_model(self):
        make_tiny_model("own", seed=9)

    def without_model(self):
        shutil.rmtree("run/model")

    def recorded_without_model(self):
        assert cli.main(FIRST.job) == 0
        self.without_model()

    def untied_head(self):
        folder = make_tiny_model("own", seed=0)
        config = json.loads((folder / "config.json").read_text())
        (folder / "config.json").write_text(json.dumps(config | {"tie_word_embeddings": True}))
        tensors = load_file(folder / "model.safetensors")
        tensors["lm_head.weight"] = tensors["model.embed_tokens.weight"] + 1
        save_file(tensors, folder / "model.safetensors")

    def session(self, owned=False):
        job = resolve(["--job.config_file", *FIRST.job[1:]])
        session = Session(job)
        me = session.owner
        at = ServingAt(me.pid, me.start_time, me.host, "", "")
        record = SessionRecord("released", "a rule", at, frozen=frozen(job), retain_ttl_s=60)
        session.folder.write(replace(record, owner=me if owned else None))
        # This process stands for serving, which a job kills if it does not answer.
        self.patch.setattr(Session, "_attach", lambda *_: True)
        return session.folder

    def owned_session(self):
        self.session(owned=True)

    def session_on_gpus(self):
        (self.session().path / GPUS_FILE).write_text('["GPU-a"]')

    def damaged_session(self):
        (self.session().path / "session.json").write_text("{")

    def stranger(self):
        RunFolder("run").register("serving", "")

    def taken_port(self):
        port = self.stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        return [
            "--weights.holders=2",
            "--weights.ucx_devices=lo",
            f"--weights.ucx_port_range={port - 9}-{port}",
        ]

    def full_disk(self):
        self.patch.setattr(host_check, "disk_usage", lambda _: (1 << 40, 1 << 40, 0))

    def in_rays_folder(self):
        (folder := Path("working_dir_files/a")).mkdir(parents=True)
        shutil.copy("job.toml", folder)
        self.patch.chdir(folder)
        self.patch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")


@pytest.fixture(autouse=True)
def scene(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.syspath_prepend(harness.PLUGIN)
    monkeypatch.setenv("PYTHONPATH", str(harness.PLUGIN), prepend=":")  # for the reward's worker
    monkeypatch.setattr(supervisor, "run_job", lambda *_: 0)
    harness.unpack(tmp_path)
    with contextlib.ExitStack() as stack:
        yield Scene(monkeypatch, stack)


def contents():
    """SQLite's readers update the index of its log, and the job's reward writes a file."""
    paths = (
        path for path in Path().rglob("*") if not path.name.endswith(("-shm", "reward-closed"))
    )
    return {path: path.is_file() and path.read_bytes() for path in paths}


@pytest.fixture
def check(capsys):
    """Returns the refusals and all of stderr."""

    def check(*keys, job=FIRST.job[1:], code=0):
        before = contents()
        capsys.readouterr()
        found, said = cli.main(["check", *job, *keys]), capsys.readouterr().err
        assert found == code, said
        assert contents() == before
        refusals = re.findall(f"(?:error|warning: {WOULD_REFUSE}): (.*)", said)
        assert said.endswith("the configuration is valid\n") == (not refusals)
        return refusals, said

    return check


@pytest.fixture
def run(capsys):
    def run(*keys, job=FIRST.job[1:], code=2):
        found, said = cli.main(["run", *job, *keys]), capsys.readouterr().err
        assert found == code, said
        return re.findall("torchtitan: error: (.*)", said)

    return run


ANEW = "--recovery.no-auto_continue_train"
NO_DUMPS = "--rollout.load_debug_rollout_data=absent/{rollout_id}.pt"
NO_EXITS = "--recovery.no-exit_signal_handler"  # the stored job has it, and debug modes refuse it
ROLLOUT_ONLY = "--rollout.debug_mode=rollout_only"
MOMENTUM = [
    {"pattern": ".*", "optimizer_name": "SGD", "optimizer_kwargs": {"lr": 0.1, "momentum": 0.9}}
]
SORTING = "--rl.data_source=torchtitan_rl_ft.rollout.tasks.sorting:SortDigits"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("change", "keys", "words", "code"),
    [
        ("untouched", [ANEW], "from an earlier run", 0),
        ("untouched", [ROLLOUT_ONLY, NO_EXITS], "a debug mode must not touch", 0),
        ("untouched", [NEW, "--recovery.exit_on_missing_checkpoint"], "forbids a start", 0),
        ("without_journal", [], "but no journal", 0),
        ("untouched", [NEW, "--checkpoint.mirror=unmounted/run"], "create or mount it", 0),
        ("locked", [], "another `torchtitan run`", 0),
        ("locked_elsewhere", [ANEW], "It runs on old-head", 0),
        ("without_locks", [NEW], "without working locks", 0),
        ("in_rays_folder", [], "which is temporary", 0),
        ("untouched", ["--training.steps=2"], "beyond this job's 2 steps", 0),
        ("untouched", [f"--optimizer.param_groups={json.dumps(MOMENTUM)}"], "no state for", 0),
        ("untouched", [SORTING, "--rl.reward=exact_match"], "the original data", 0),
        ("untouched", ["--lora.rank=2", "--rl.clip_against=trainer"], "no LoRA adapter", 0),
        ("untouched", ["--model.init_seed=9"], "not the tiny model of this seed", 0),
        ("other_model", [OWN], "differs in: weights", 0),
        ("recorded_without_model", ["--model.init_seed=9"], "differs in: weights", 0),
        ("untouched", [OWN, "--model.flavor=0.6B"], "directory does not exist", 0),
        ("untied_head", [NEW, OWN], "tie_word_embeddings", 0),
        ("untouched", [NEW, NO_DUMPS, NO_EXITS], "absent", 0),
        ("session", ["--rollout.top_p=0.5"], "rollout.top_p", 0),
        ("owned_session", [], "which is alive", 0),
        ("session_on_gpus", [], "runs on GPU-a", 0),
        ("damaged_session", [], "session.json", 0),
        ("closed_state", [NEW], "set XDG_STATE_HOME", 0),
        ("stranger", [], "a serving role is alive", 0),
        ("untouched", [MEMORY, "--weights.memory_folder=/absent"], "there is no /absent", 0),
        ("taken_port", [MEMORY], "free ports", 0),
        ("untouched", ["--fault_tolerance.process_group=nccl"], "nccl needs GPUs", 0),
        ("untouched", [NEW, NGRAM], "cannot run on a CPU", 2),
        ("full_disk", [NEW], "the disk must hold", 2),
        ("untouched", ['--chaos.faults=["at step 2 kill trainer-7"]'], "chaos.faults", 2),
        ("untouched", ["--rl.samples_per_prompt=0"], "rl.samples_per_prompt", 2),
    ],
)
def test_check_names_what_run_refuses(scene, check, run, change, keys, words, code):
    more = getattr(scene, change)()
    keys = [*keys, *more] if isinstance(more, list) else keys
    named, _ = check(*keys, code=code)
    refused = run(*keys, code=1 if change == "taken_port" else 2)
    assert words in " ".join(refused)
    assert named == refused


def test_both_warn_of_a_notice_that_is_too_short(check, capsys):
    keys = NEW, "--recovery.exit_notice_s=1e-6"
    (warned,) = re.findall("warning: after SIGTERM, .*", check(*keys)[1])
    assert cli.main(["run", *FIRST.job[1:], *keys]) == 0
    assert warned in capsys.readouterr().err


@pytest.mark.parametrize("folder", ["job.toml", "job.toml/run"])
def test_a_file_in_place_of_the_run_folder(check, run, folder):
    (named,), _ = check(key := f"--job.dump_folder={folder}")
    assert "job.toml is not a directory" in named and run(key, code=1) == [named]


def test_folders_that_cannot_be_written(check, run, monkeypatch):
    Path("closed").mkdir()
    real = os.access  # permissions do not bind root
    monkeypatch.setattr(os, "access", lambda p, *a: Path(p).name != "closed" and real(p, *a))
    (named,), _ = check("--quick", "--job.dump_folder=closed/run")
    assert "closed is not writable" in named
    (named,), _ = check("--quick", key := f"--checkpoint.folder={Path('closed').absolute()}")
    assert "no checkpoint can be saved" in named and run(key) == [named]


def test_what_serving_refuses_as_it_starts(check, run, monkeypatch):
    monkeypatch.setattr(supervisor, "run_job", lambda job, *_: serving.main(job))
    (make_tiny_model("bare", seed=0) / "model.safetensors").unlink()
    groups = [{"name": "a"}, {"name": "b", "role": "frozen", "model": "bare"}]
    Path("plain.toml").write_text("training.seq_len = 512")
    job = ["plain.toml", f"--rollout.groups={json.dumps(groups)}"]
    (named,), _ = check(job=job)
    assert "holds no weights" in named and run(job=job) == [f"serving: {named}"]


def test_a_plug_in_source_whose_data_has_changed(check, run, monkeypatch):
    def load_state_dict(self, state):
        raise ValueError("the questions have changed")

    monkeypatch.setattr("released_plugin.Questions.load_state_dict", load_state_dict)
    (named,), _ = check()
    RunFolder("run").secret(create=True)
    monkeypatch.setattr(supervisor, "run_job", lambda job, *_: rollout.main(job))
    assert "the questions have changed" in named and run() == [named]


def test_what_a_trainer_cannot_start_with(check):
    (named,), said = check(
        *("--quick", NEW, "--checkpoint.async_mode=async_with_pinned_mem"),
        *("--rl.kl_coef=0.1", "--rl.kl_reference=absent"),
    )
    assert "copies from an accelerator" in named and said.count("is not a directory") == 1


@pytest.mark.parametrize(
    ("path", "keys", "words"),
    [
        ("run/checkpoint/step-4", [], "no such folder. Name one of the checkpoints in"),
        ("run/checkpoints/step-4", [], "no such folder. Name one of the checkpoints in"),
        ("run", [], "no checkpoint. Name one of the checkpoints in"),
        ("run/model", [], "set checkpoint.initial_load_in_hf"),
        ("{saved}", ["--checkpoint.initial_load_in_hf"], "no Hugging Face folder"),
    ],
)
def test_a_wrong_initial_checkpoint(check, run, path, keys, words):
    saved = max(Path("run/checkpoint").glob("*/commit.json")).parent
    keys = NEW, f"--checkpoint.initial_load_path={path.format(saved=saved)}", *keys
    (named,), _ = check("--quick", *keys)
    assert words in named and (saved.name in named or "Name one" not in words)
    assert run(*keys) == [named] and not Path("new").exists()


def test_an_initial_checkpoint_that_is_damaged_or_of_another_model(run):
    saved = max(Path("run/checkpoint").glob("*/commit.json")).parent
    key = f"--checkpoint.initial_load_path={saved}"
    make_tiny_model("own", 0, TinySpec(layers=5))
    (named,) = run(NEW, OWN, key)
    assert "Name the model of its run" in named
    assert run("--job.dump_folder=right", key, code=0) == []
    next(saved.glob("*.distcp")).unlink()
    assert "distcp is missing" in run(NEW, key)[0]


def test_a_resume_needs_the_initial_checkpoint_only_as_its_reference(run):
    saved = max(Path("run/checkpoint").glob("*/commit.json")).parent
    shutil.copytree(saved, "first")
    assert run(NEW, "--checkpoint.initial_load_path=first", code=0) == []
    for name in ("journal", "checkpoint"):  # as if it had trained
        shutil.copytree(f"run/{name}", f"new/{name}", dirs_exist_ok=True)
    assert run(NEW, "--rl.kl_coef=0.1", "--recovery.allow_changes", code=0) == []
    os.rename("first", "moved")
    assert "first, which is gone or has changed" in run(NEW, "--rl.kl_coef=0.1")[0]
    assert run(NEW, "--recovery.allow_changes", code=0) == []
    moved = "--checkpoint.initial_load_path=moved", "--recovery.allow_changes"
    assert run(NEW, "--rl.kl_coef=0.1", *moved, code=0) == []
    assert run(NEW, "--rl.kl_coef=0.1", moved[1], code=0) == []


def test_no_resume_ignores_another_initial_checkpoint(run):
    saved = max(Path("run/checkpoint").glob("*/commit.json")).parent
    key, allow = "--checkpoint.initial_load_path", "--recovery.allow_changes"
    assert "remove checkpoint.initial_load_path" in run(f"{key}={saved}", allow)[0]
    shutil.copytree(saved, "first")
    assert run(NEW, f"{key}=first", code=0) == []
    shutil.copytree("run/journal", "new/journal", dirs_exist_ok=True)  # as if it had trained
    os.rename("first", "moved")
    assert run(NEW, f"{key}=moved", allow, code=0) == []
    shutil.copytree("run/checkpoint", "new/checkpoint", dirs_exist_ok=True)
    assert "began without" in run(NEW, f"{key}=other", allow)[0]
    assert run(NEW, allow, code=0) == []
    job = Resolved.read("new")
    assert "earlier trained weights" in model_card(job, {})
    with pytest.raises(ConfigError, match="begins from checkpoint.initial_load_path"):
        evaluated.named(job, job, "")


def test_independent_refusals_come_at_once(scene, check):
    scene.session_on_gpus()
    keys = "--training.steps=2", "--rollout.top_p=0.5", "--fault_tolerance.process_group=nccl"
    named, said = check("--quick", *keys)
    assert len(named) == 3 and said.endswith(f"{WOULD_REFUSE}: see the last 3 warnings\n")
    assert len(check(*keys, "--rl.filter=absent:f", code=2)[0]) == 4


@pytest.mark.extended
@pytest.mark.parametrize("options", [[], ["--quick"], ["--gpus=0"]])
@pytest.mark.parametrize("change", ["untouched", "without_model"])
def test_check_says_from_which_step_run_resumes(scene, check, run, change, options):
    getattr(scene, change)()
    markers = Path("run/checkpoint").glob("*/commit.json")
    step = max(json.loads(marker.read_text())["step"] for marker in markers)
    named, said = check("--optimizer.beta2=0.5", *options)
    assert f"would resume from step {step} " in said and "beta2 = 0.5 (was 0.95)" in said
    assert named == run("--optimizer.beta2=0.5", code=0) == []


def test_the_same_command_resumes_without_changes(check, run):
    run(auto := "--rollout.weight_transport=auto", code=0)
    _, said = check(auto)
    assert "would resume from" in said and "would resume with" not in said


def test_a_new_run_and_a_session_that_fits_are_not_refused(scene, check, run):
    named, said = check(NEW)
    assert not named and "would resume" not in said
    scene.session()
    named, said = check()
    assert "would reuse the engines" in said and named == run(code=0) == []


def test_checks_exist_and_depend_only_on_earlier_checks():
    names = [check.name for check in TABLE]
    assert set(INVALID) <= set(names)
    for position, check in enumerate(TABLE):
        assert callable(pkgutil.resolve_name(f"{preflight.__name__}.{check.function}"))
        assert set(check.after) <= set(names[:position]) - set(names[position:]), check.function


def test_every_rule_is_in_the_list():
    """A function of `rules/` that takes a job and yields findings is listed, or called by name."""
    listed = {check.function for check in TABLE}
    folder = Path(preflight.__file__).parent
    sources = "".join(path.read_text() for path in folder.rglob("*.py"))
    for path in (folder / "rules").glob("*.py"):
        for name in re.findall(r"^def ([a-z]\w*)\(job: CheckedJob\)", path.read_text(), re.M):
            is_called = f"{path.stem}.{name}(" in sources or f"{path.stem} import {name}" in sources
            assert f"rules.{path.stem}:{name}" in listed or is_called, f"{path.name}: {name}"


def test_a_new_teacher_scores_sealed_batches_again_and_both_refuse_another_tokenizer(check, run):
    job = re.sub(r"--rollout.engines[ =]1", "", " ".join(FIRST.job[1:])).split()
    Path("job.toml").write_text(re.sub("(?m)^engines =.*", "", Path("job.toml").read_text()))
    groups = [{"name": "student"}, {"name": "t", "role": "frozen", "model": "teacher"}]
    job += ["--rl.teacher=t", f"--rollout.groups={json.dumps(groups)}"]
    tokenizer = make_tiny_model("teacher", seed=1) / "tokenizer.json"
    assert "with another reward" in run(job=job)[0]
    job.append("--recovery.allow_changes")
    named, said = check(job=job)
    assert named == run(job=job, code=0) == [] and "because of the change of rl.teacher" in said

    tokenizer.write_text(tokenizer.read_text().replace('"+"', '"-"'))
    named, _ = check(NEW, job=job, code=2)
    assert named == run(NEW, job=job) and "another tokenizer" in named[0]
