"""transformers is asked once about a model, and never about the built-in one."""

import os
import subprocess
import sys

import pytest
from chat_models import save_tokenizer

from torchtitan_rl_ft.base.run_folder import RUN_ENV
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.models.tokenizer import load_tokenizer, named_tokens, tokenizer_query

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]
PROGRAM = """
import pathlib, sys
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.job.model_identity import record_model
from torchtitan_rl_ft.models.families import read_architecture

children, model = [], pathlib.Path("model")
sys.addaudithook(lambda e, a: "Popen" in e and "_side.py" in str(a) and children.append(a))
job = resolve(["--model.hf_assets_path=model", "--job.dump_folder=r", "--environment.factory=a:b"])
assert not children
Codec.of(model), read_architecture(model).tensor_shapes(), record_model(job, fresh=False)
assert not {"torch", "transformers"} & sys.modules.keys()
print(len(children))
"""


def children(folder, cache="cache", **variables):
    """How many child processes a new process needs to describe the model."""
    env = os.environ | {"XDG_CACHE_HOME": str(folder / cache)} | variables
    return int(subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=folder, env=env))


def test_the_built_in_model_needs_no_child(tmp_path):
    make_tiny_model(tmp_path / "model", 0)
    assert children(tmp_path) == 0


def test_plain_files_are_what_transformers_makes_of_them(tmp_path):
    from transformers import AutoTokenizer

    for folder in (make_tiny_model(tmp_path / "model", 0), save_tokenizer(tmp_path)):
        theirs, text = AutoTokenizer.from_pretrained(folder), "12 +x<eos><|close|>"
        assert tokenizer_query(folder) is None
        assert load_tokenizer(folder).encode(text).ids == theirs.encode(text)
        assert named_tokens(folder) == theirs.special_tokens_map


def test_answers_come_from_the_cache_or_from_the_run(tmp_path):
    from wrapped_models import make_wrapped

    model = make_wrapped(tmp_path / "model", "mistral")
    assert [children(tmp_path), children(tmp_path)] == [2, 0]
    assert children(tmp_path, "another_host", **{RUN_ENV: str(tmp_path / "r")}) == 0
    next((tmp_path / "cache").rglob("tokenizer-*")).write_text("{")
    assert children(tmp_path) == 1
    save_tokenizer(model)
    assert children(tmp_path) == 1


def test_a_cache_that_cannot_be_written_is_no_error(tmp_path, monkeypatch):
    save_tokenizer(tmp_path, pad_token=f"<{tmp_path}>")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "tokenizer.json"))
    assert load_tokenizer(tmp_path).token_to_id(f"<{tmp_path}>") is not None
