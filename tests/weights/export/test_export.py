"""Exports of a killed run that the first release wrote, and the writer that all exports share."""

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from start_rules import check
from transformers import AutoModelForCausalLM, AutoTokenizer
from upgrade.harness import unpack

from torchtitan_rl_ft.base import files as atomic
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job import setup as job
from torchtitan_rl_ft.job.model_identity import record_model
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.weights.export.adapters import write_adapter
from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.weights.export.writer import ExportError, Weights, read_record, write_export


@pytest.fixture
def run(tmp_path):
    return unpack(tmp_path)


@pytest.fixture
def out(tmp_path):
    return tmp_path / "exports" / "out"


def contents(folder):
    return {str(p.relative_to(folder)): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


def copy_checkpoint(run, step, token="other"):
    (source,) = run.glob("checkpoint/step-4-*")
    copy = shutil.copytree(source, source.with_name(f"step-{step}-{token[:8]}"))
    marker = json.loads((copy / "commit.json").read_text())
    (copy / "commit.json").write_text(json.dumps({**marker, "step": step, "token": token}))
    return copy


@pytest.mark.parametrize("dtype", [None, "bfloat16", "float16"])
def test_transformers_loads_exactly_what_was_served(run, out, dtype):
    assert export_checkpoint(run, out, dtype=dtype) == 4
    (served,) = run.glob("weights/step-4-*/model.safetensors")
    expected = {n: t.to(getattr(torch, dtype or "float32")) for n, t in load_file(served).items()}
    loaded = AutoModelForCausalLM.from_pretrained(out).state_dict()
    torch.testing.assert_close(dict(loaded), expected, rtol=0, atol=0)
    assert AutoTokenizer.from_pretrained(out)("1 2>").input_ids == [4, 15, 5, 13]


def test_chat_templates_and_all_end_tokens_are_exported(run, out):
    model = run / "model"
    (model / "chat_template.jinja").write_text("{{ messages[0].content }}>")
    (model / "additional_chat_templates").mkdir()
    (model / "additional_chat_templates/sum.jinja").write_text("+")
    (model / "generation_config.json").write_text('{"eos_token_id": 13, "top_k": 7}')
    export_checkpoint(run, out)
    templates = AutoTokenizer.from_pretrained(out).chat_template
    assert templates == {"default": "{{ messages[0].content }}>", "sum": "+"}
    generation = json.loads((out / "generation_config.json").read_text())
    assert generation == {"eos_token_id": [13, 2], "top_k": 7}


def stops_of(export):
    generation = json.loads((export / "generation_config.json").read_text())
    assert "stop_strings" not in generation
    return generation["eos_token_id"], generation.get("trained_stop_strings")


def test_a_checkpoints_export_stops_where_training_did(run, out):
    (run / "model/generation_config.json").write_text('{"eos_token_id": 2, "stop_strings": ["x"]}')
    export_checkpoint(run, out)
    assert stops_of(out) == (2, None)
    stops = [Override("rollout.stop_token_ids", [13]), Override("rollout.stop", "</a>")]
    Resolved.read(run).with_overrides(stops).write()
    export_checkpoint(run, out)
    assert stops_of(out) == ([2, 13], ["</a>"])
    model = AutoModelForCausalLM.from_pretrained(out)
    assert model.generation_config.trained_stop_strings == ["</a>"]
    assert model.generate(torch.tensor([[5]]), max_new_tokens=1).shape == (1, 2)  # no tokenizer


def test_an_adapter_has_the_jobs_stop_tokens(tmp_path, out):
    keys = f"--job.dump_folder={tmp_path / 'run'}", "--lora.rank=2", "--rollout.stop_token_ids=[13]"
    job.prepare_model(lora_job := resolve(keys))
    record_model(lora_job, fresh=True)
    write_adapter(lora_job, out, Weights({}, []), {})
    assert stops_of(out) == ([2, 13], None)


def test_torn_and_damaged_checkpoints_are_skipped_unless_asked_for(run, out, caplog):
    (copy_checkpoint(run, 12) / "commit.json").unlink()
    file = next(copy_checkpoint(run, 8).glob("*.distcp"))
    file.write_bytes(file.read_bytes()[::-1])
    with pytest.raises(ExportError, match="step 12 has no complete checkpoint; kept steps: 4, 8"):
        export_checkpoint(run, out, step=12)
    with pytest.raises(ExportError, match="step-8-other is damaged"):
        export_checkpoint(run, out, step=8)
    assert not out.exists()
    assert export_checkpoint(run, out) == 4
    assert "step-8-other is damaged" in caplog.text


def test_the_current_history_wins_over_a_rewound_one(run, out):
    with closing(sqlite3.connect(run / "journal/journal.sqlite")) as db, db:
        (token,) = db.execute("SELECT token FROM commits WHERE step = 5").fetchone()
        db.execute("UPDATE commits SET superseded_by = 1 WHERE step = 5")
    copy_checkpoint(run, 5, token)
    assert export_checkpoint(run, out) == 4
    assert export_checkpoint(run, out, step=5) == 5
    (current,) = run.glob("checkpoint/step-4-*")
    shutil.rmtree(current)
    with pytest.raises(ExportError, match="rewound past every checkpoint .* --step 5"):
        export_checkpoint(run, out)
    shutil.rmtree(run / "journal")
    assert export_checkpoint(run, out) == 5


def test_a_damaged_journal_is_a_warning(run, out, caplog):
    for file in run.glob("journal/journal.sqlite*"):
        file.write_text("damaged" * 100)
    assert export_checkpoint(run, out) == 4
    assert "cannot tell whether the run was rewound" in caplog.text


def test_nothing_to_export(run, out):
    with pytest.raises(ExportError, match="is not a run folder"):
        export_checkpoint(run / "checkpoint", out)
    shutil.rmtree(run / "checkpoint")
    with pytest.raises(ExportError, match="holds no complete checkpoint"):
        export_checkpoint(run, out)


def test_a_moved_model_must_be_named_and_must_match(run, out, tmp_path):
    moved = (run / "model").rename(tmp_path / "moved")
    with pytest.raises(ExportError, match="--model"):
        export_checkpoint(run, out)
    assert export_checkpoint(run, out, model=moved) == 4
    config = moved / "config.json"
    config.write_text(config.read_text().replace("10000.0", "20000.0"))
    with pytest.raises(ExportError, match="does not hold the config.json"):
        export_checkpoint(run, out, model=moved)


def test_a_run_outlives_the_users_model_folder(run, out, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    own = (run / "model").rename(tmp_path / "own")
    job.join(Resolved.read(run).with_overrides([Override("model.hf_assets_path", str(own))]))
    shutil.rmtree(own)
    assert export_checkpoint(run, out) == 4


def test_unrelated_folders_are_never_replaced(run, out, tmp_path):
    export_checkpoint(shutil.copytree(run, tmp_path / "another"), out)
    (tmp_path / "export.json").write_text('{"step": 1}')
    before = contents(tmp_path)
    for target in (run, run / "model", tmp_path, tmp_path / "export.json", out):
        with pytest.raises(ExportError, match="name a new folder"):
            export_checkpoint(run, target)
    assert contents(tmp_path) == before


@pytest.mark.parametrize("can_exchange", [True, False])
def test_replacing_an_export_keeps_what_the_user_added(run, out, can_exchange, monkeypatch):
    if not can_exchange:
        monkeypatch.setattr(atomic, "_exchange", lambda a, b: False)
    export_checkpoint(run, out)
    (out / "notes").mkdir()
    (out / "notes/config.json").write_text("mine")
    export_checkpoint(run, out, dtype="bfloat16")
    assert read_record(out)["dtype"] == "bfloat16"
    assert (out / "notes/config.json").read_text() == "mine"
    assert os.listdir(out.parent) == ["out"]


def test_a_failed_export_leaves_the_earlier_one(tmp_path, out):
    model = make_tiny_model(tmp_path / "model", 0)
    weights = Weights({"w": ("F32", [1])}, [np.float32(1e6).tobytes()])
    write_export(out, weights, metadata=model, dtype=None, record={})
    before = contents(out.parent)
    with pytest.raises(ExportError, match="w is not finite in float16"):
        write_export(out, weights, metadata=model, dtype="float16", record={})
    assert contents(out.parent) == before


KILLED_WRITER = """
import os, pathlib, sys
from torchtitan_rl_ft.base.files import atomic_folder
left = int(sys.argv[2])
def count(event, arguments):
    global left
    if event in ("open", "os.rename", "os.remove", "os.rmdir") and (left := left - 1) == 0:
        os.kill(os.getpid(), 9)
sys.addaudithook(count)
with atomic_folder(pathlib.Path(sys.argv[1])) as folder:
    for name in "ab":
        (folder / name).write_text("new")
"""


def write_pair(out, text):
    with atomic.atomic_folder(out) as folder:
        for name in "ab":
            (folder / name).write_text(text)


def test_a_kill_at_any_file_operation_leaves_a_whole_folder(out):
    seen = set()
    for operation in range(1, 100):
        write_pair(out, "old")
        assert os.listdir(out.parent) == ["out"]
        code = subprocess.call([sys.executable, "-c", KILLED_WRITER, out, str(operation)])
        if code != -signal.SIGKILL:
            break
        seen.add(tuple(contents(out).values()))
    assert code == 0
    assert seen == {(b"old", b"old"), (b"new", b"new")}


def test_a_folder_that_was_moved_aside_before_a_kill_is_restored(out):
    write_pair(out, "old")
    out.rename(out.with_name(".out.previous"))
    with pytest.raises(KeyboardInterrupt), atomic.atomic_folder(out):
        raise KeyboardInterrupt
    assert contents(out.parent) == {"out/a": b"old", "out/b": b"old"}


@pytest.mark.parametrize("exchanges", [True, False])
def test_a_swap_that_is_repeated_does_not_bring_the_old_folder_back(out, monkeypatch, exchanges):
    write_pair(out, "old")
    write_pair(new := out.with_name("new"), "new")
    monkeypatch.setattr(atomic, "patiently", lambda _, operation: (operation(), operation())[0])
    if not exchanges:
        monkeypatch.setattr(atomic, "_exchange", lambda a, b: False)
    atomic.replace_folder(new, out)
    assert contents(out) == {"a": b"new", "b": b"new"}


def test_concurrent_writers_take_turns(out):
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda i: write_pair(out, str(i)), range(12)))
    a, b = contents(out.parent).values()
    assert a == b


@pytest.mark.parametrize("more", [[], ["--checkpoint.last_save_model_only"]])
def test_last_save_in_hf_is_accepted_with_a_journal(more):
    resolved = resolve(["--job.config_file=rl_ft.toml", "--checkpoint.last_save_in_hf", *more])
    assert check(resolved).problems == []
