"""What a resume accepts and refuses, on the folder of a killed run of the first release."""

import contextlib
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from upgrade import harness
from upgrade.releases import FIRST

from torchtitan_rl_ft.config.derived.session_identity import frozen
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.automatic import PRECISION
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.events.log import EventLog
from torchtitan_rl_ft.job import setup as job
from torchtitan_rl_ft.journal.episode_turns import TurnRow
from torchtitan_rl_ft.journal.store import Journal, NewGroup
from torchtitan_rl_ft.models.files import INDEX_FILE, WEIGHTS_FILE
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.roles import supervisor
from torchtitan_rl_ft.rollout.outdated_samples import reissue_outdated
from torchtitan_rl_ft.samples import SampleChunk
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
    start(
        configured(
            "--optimizer.beta2=0.5", "--rl.loss_norm=sample", "--checkpoint.initial_load_path=/x"
        )
    )
    said = capsys.readouterr().err
    assert said.count("resuming with") == 3 and "optimizer.beta2 = 0.5 (was 0.95)" in said
    assert "warning: the change of rl.loss_norm applies to new samples" in said
    assert "initial_load_path = '/x' (command line) does not apply" in said
    assert Resolved.read("run").get("optimizer.beta2") == 0.5


def test_a_role_that_joins_a_running_job_names_its_other_values(capsys):
    configured().run_folder.register("rollout", "")
    job.join(configured("--optimizer.beta2=0.5", "--fault_tolerance.replica_id=1"))
    assert capsys.readouterr().err.endswith("trainers follow: optimizer.beta2\n")
    assert Resolved.read("run").get("optimizer.beta2") == 0.95


@pytest.mark.extended
@pytest.mark.parametrize(
    ("key", "value", "why"),
    [
        ("optimizer.param_groups", json.dumps(MOMENTUM), "no state for this optimizer"),
        ("fault_tolerance.semi_sync_method", "diloco", "no outer momentum"),
        ("rollout.temperature", 0.5, "earlier temperature"),
        ("training.seq_len", 2, "longer samples"),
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


def test_seq_len_may_shrink_to_the_longest_sealed_sample():
    resume("--training.seq_len=4")


def test_the_temperature_may_change_once_the_sealed_batches_are_saved(tmp_path):
    harness.edit_journal(
        tmp_path, "DELETE FROM plan WHERE step > (SELECT max(step) FROM checkpoints)"
    )
    resume("--rollout.temperature=0.5")


@contextlib.contextmanager
def journal_as_rollout_opens_it():
    events = EventLog(Path("events.jsonl"), run="run", role="rollout", name="rollout", attempt=1)
    with contextlib.closing(events), Journal.open(Path("run/journal"), events=events) as journal:
        reissue_outdated(journal, Resolved.read("run"), events)
        yield journal
        assert not journal.audit().problems


@pytest.mark.parametrize("key", ["--rollout.temperature=0.5", "--training.seq_len=2"])
def test_sealed_batches_are_generated_again_on_request(key):
    with journal_as_rollout_opens_it() as journal:
        saved, steps = journal.checkpoints[0].step, len(journal.plan)
        prompts = [group.prompt for group in (*journal.pending(), *journal.accepted())]
        for step in range(saved + 1, steps + 1):
            prompts += journal.prompts(journal.plan[step].batch_id).values()
    assert "--recovery.regenerate_batches" in refusal(key)
    resume(key, "--recovery.regenerate_batches")
    assert "sealed batches" in refusal(key)  # that job ended before its rollout role started
    resume()
    with journal_as_rollout_opens_it() as journal:
        assert len(journal.plan) == steps > saved
    resume(key, "--recovery.regenerate_batches")
    with journal_as_rollout_opens_it() as journal:
        assert journal.tip.step == len(journal.plan) == saved
        assert sorted(str(group.prompt) for group in journal.pending()) == sorted(map(str, prompts))
    resume(key)


@pytest.mark.parametrize(
    ("keys", "kept"),
    [
        (["--rollout.temperature=0.5"], set()),
        (["--training.seq_len=4", "--rollout.max_prompt_tokens=2"], {"short"}),
        (["--rollout.max_response_tokens=1"], {"short", "long"}),
        (["--rollout.top_p=0.5"], {"short", "long", "reply", "turn"}),
    ],
)
def test_unsealed_groups_start_again_if_the_new_keys_contradict_them(keys, kept):
    names = ["short", "long", "reply", "turn"]
    with journal_as_rollout_opens_it() as journal:
        if journal.tip.step > (saved := journal.checkpoints[0].step):
            journal.rewind(saved, reason="test", member="test")
        while batch := journal.head():
            journal.drop_batch(batch.batch_id, "test")
        for group in (*journal.pending(), *journal.accepted()):
            journal.drop(group.group_id, "test")
        short, long, reply, turn = journal.issue(list(map(NewGroup, names)), journal.cursor())
        journal.accept(short, {"sample_offsets": np.array([0, 5, 10])})
        journal.accept(long, {"sample_offsets": np.array([0, 2, 8])})
        journal.keep_partials({reply: [SampleChunk(0, 0, [1], [-1.0], [1])]})
        journal.keep_turns([(turn, 0, TurnRow(0, b"{}"))])
    resume(*keys)
    resume(*keys)  # the first may fail before its rollout role starts
    with journal_as_rollout_opens_it() as journal:
        groups = [*journal.pending(), *journal.accepted()]
        assert sorted(group.prompt for group in groups) == sorted(names)
        assert kept == {
            g.prompt
            for g in groups
            if g.samples or journal.partial(g.group_id) or journal.turns(g.group_id)
        }


def test_the_configuration_of_a_failed_start_does_not_bind_the_run():
    configured(f"--optimizer.param_groups={json.dumps(MOMENTUM)}").write()
    resume()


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


def test_a_complete_run_says_that_nothing_will_be_trained(capsys):
    saved = max(int(p.parent.name.split("-")[1]) for p in Path("run").glob("*/step-*/commit.json"))
    resume(f"--training.steps={saved + 1}")
    assert "trains nothing" not in capsys.readouterr().err
    resume(f"--training.steps={saved}", "--optimizer.lr=0.5")
    said = capsys.readouterr().err
    assert said.count("warning: this job trains nothing") == 2 and "raise training.steps" in said


def test_a_second_job_file_that_names_the_same_run_folder_is_told(capsys):
    for name, told in (("a.toml", None), ("./a.toml", False), ("b.toml", True)):
        Path(name).write_text('job.dump_folder = "run"')
        given = resolve(["--job.config_file", name])
        said = " ".join(job.resuming.Resume(given).warnings())
        assert told is None or ("continues the run of" in said and "a.toml" in said) is told
        given.write()
