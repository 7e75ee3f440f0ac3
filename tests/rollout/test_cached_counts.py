"""A start tokenizes nothing that an earlier one has, and never uses a count that is outdated."""

import json
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from config_jobs import job as job_of
from data_files import jsonl, write
from tool_models import save_tool_model

from torchtitan_rl_ft.job.preflight.input_checks import prompt_lengths
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.task.chat import run_date
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.data import token_counts
from torchtitan_rl_ft.task.data.prompt_source import DatasetSource

PLAIN = "{{ messages | map(attribute='content') | join }}"
TEXT = """
job.dump_folder = "run"
model.hf_assets_path = "./model"
data = {path = "rows.jsonl", prompt_key = "problem", ignore_columns = ["other"]}
rl = {reward = "exact_match", eval_prompts = 0}
rollout.max_prompt_tokens = 20
"""
ROWS = [{"problem": "x" * n, "other": "y" * (n + 2), "answer": "1"} for n in range(1, 41)]


@pytest.fixture
def count(tmp_path, monkeypatch):
    """The prompts of an epoch, for a model whose tokens have one byte."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run_date, "_start", run_date._start)
    monkeypatch.setattr(run_date, "_formats", set())  # an earlier test may have printed the time
    monkeypatch.setattr(token_counts, "CACHE_FROM_CHARS", 1)
    monkeypatch.setattr(token_counts, "BATCH_CHARS", 100)
    save_tool_model(tmp_path / "model", PLAIN, ())
    write(tmp_path / "rows.jsonl", jsonl(*ROWS))

    def prompts(*argv):
        with opened(job_of(tmp_path, TEXT, *argv)) as inputs:
            encoded = map(inputs.codec.encode_prompt, (p.text for p in inputs.prompts(99)))
            assert inputs.lengths == list(map(len, encoded))
            return inputs.prompts_per_epoch()

    assert prompts() == 20
    return prompts


def test_a_repeat_neither_tokenizes_nor_passes_over_the_rows(count, tmp_path, monkeypatch):
    with opened(job_of(tmp_path, TEXT)) as inputs:
        monkeypatch.setattr(Codec, "encode_all", Mock(side_effect=AssertionError))
        monkeypatch.setattr(DatasetSource, "training_prompts", Mock(side_effect=AssertionError))
        assert (inputs.prompts_per_epoch(), len(inputs.survey.long)) == (20, 20)
        monkeypatch.setattr(prompt_lengths, "_program_key", lambda: "another version")
        with pytest.raises(AssertionError):
            inputs.prompts_per_epoch()


def test_the_count_follows_the_keys_and_the_rows(count, tmp_path):
    assert count("--rollout.max_prompt_tokens=30") == 30
    assert count("--data.system_prompt=abc") == 17
    assert count("--data.prompt_key=other", "--data.ignore_columns=problem") == 18
    assert count("--rl.eval_prompts=20", "--data.eval_fraction=0.5") < 20
    write(tmp_path / "rows.jsonl", jsonl(*ROWS[5:], *ROWS[-5:]))
    assert count() == 15


def test_the_count_follows_the_template_and_the_date(count, tmp_path):
    template = "{{ strftime_now('%B') }}" + PLAIN
    save_tool_model(tmp_path / "model", template, ())
    for month, expected in ((5, 17), (8, 14)):
        write(tmp_path / "run" / run_date.FILE, datetime(2026, month, 1, tzinfo=UTC).isoformat())
        assert count() == expected


def test_the_counts_follow_the_tokenizer(count, tmp_path):
    path = tmp_path / "model/tokenizer.json"
    doubling = {"type": "Replace", "pattern": {"String": "x"}, "content": "xx"}
    write(path, json.dumps(json.loads(path.read_text()) | {"normalizer": doubling}))
    assert count() == 10


def test_a_damaged_or_unusable_cache_changes_nothing(count, tmp_path, monkeypatch):
    entries = list(tmp_path.glob("cache/*/data/*.value"))
    assert len(entries) == 2
    for path in entries:
        data = path.read_bytes()
        path.write_bytes(data[:16] + data[16:].replace(bytes([20]), bytes([21])))
    assert count() == 20
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "rows.jsonl"))
    assert count() == 20


def test_typical_lengths_of_much_text_come_from_a_few_prompts(count, tmp_path, monkeypatch):
    monkeypatch.setattr(prompt_lengths, "TYPICAL_CHARS", 40)
    with opened(job_of(tmp_path, TEXT)) as inputs:
        assert inputs.lengths == [1, 20, 40]
    # By their characters, the prompts with the most and the fewest tokens are in the middle.
    texts = [*("é" * n for n in range(11, 30)), "x" * 13, "€" * 25]
    write(tmp_path / "rows.jsonl", jsonl(*(ROWS[0] | {"problem": text} for text in texts)))
    for limit, expected in ((30, (5, 22, 75)), (20, (21, 13, 75))):
        with opened(job_of(tmp_path, TEXT, f"--rollout.max_prompt_tokens={limit}")) as inputs:
            assert (len(inputs.lengths), min(inputs.lengths), max(inputs.lengths)) == expected
