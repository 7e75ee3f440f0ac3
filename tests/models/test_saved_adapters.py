"""An adapter is trained and exported with the tokenizer and the names that it was saved with."""

import json
import shutil

import pytest
import start_rules
import torch
from chat_models import CHATML, save_tokenizer
from fine_tunes import logits, save_again, tuned_adapter
from peft_models import load, make_adapter, peft
from safetensors.torch import load_file, save_file
from transformers import AutoModelForImageTextToText, AutoTokenizer
from wrapped_models import make_wrapped, released_class

from torchtitan_rl_ft.config.derived.lora import RECORD_FILE, job_lora
from torchtitan_rl_ft.config.derived.model_folder import metadata_folder, model_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.model_identity import record_model
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.job.resuming import require_same_model
from torchtitan_rl_ft.job.setup import prepare_model
from torchtitan_rl_ft.journal.checkpoints import MARKER
from torchtitan_rl_ft.models.conversion import Conversion
from torchtitan_rl_ft.models.files import TOKENIZER_PATTERNS
from torchtitan_rl_ft.models.peft import ADAPTER_WEIGHTS, stored_keys
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.weights.export.adapters import write_adapter
from torchtitan_rl_ft.weights.export.merging import Factors
from torchtitan_rl_ft.weights.export.writer import write_export

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]
OWN = "Task: {{ messages[0].content }}{{ eos_token }} Working:"
CHAT = [{"role": "user", "content": "12 <new>"}]


def job_of(base, adapter="", *more):
    keys = [f"--model.hf_assets_path={base}", f"--lora.adapter_path={adapter}"]
    return resolve([f"--job.dump_folder={base.parent / 'run'}", *keys, *more])


def started(base, adapter):
    """The job, with a run folder that a later job would resume."""
    assert start_rules.check(job := job_of(base, adapter)).problems == []
    prepare_model(job)
    record_model(job, fresh=True)
    (checkpoint := job.run_folder.path / "checkpoint/step-1").mkdir(parents=True)
    (checkpoint / MARKER).write_text("{}")
    return job


def exports(base, adapter):
    """The merged model and the adapter of a job that has changed nothing."""
    job, merged, alone = started(base, adapter), base.parent / "merged", base.parent / "alone"
    lora, stored = job_lora(job, model_folder(job)), load_file(adapter / ADAPTER_WEIGHTS)
    factors = Factors(lora, {name: stored[k] for name, k in stored_keys(adapter, lora).items()})
    write_adapter(job, alone, factors.in_peft_format(), {})
    weights = factors.merge_folder(base, "float32")
    write_export(merged, weights, metadata=metadata_folder(job), dtype=None, record={})
    return merged, alone


def assert_exports_compute(base, adapter, expected):
    merged, alone = exports(base, adapter)
    assert (expected - logits(load(base))).abs().max() > 1e-2
    adapted = peft().AutoPeftModelForCausalLM.from_pretrained(alone, dtype=torch.float32)
    for model in (released_class(merged), adapted):
        torch.testing.assert_close(logits(model), expected, rtol=0, atol=1e-4)


def their_prompt(folder):
    tokenizer = AutoTokenizer.from_pretrained(folder)
    return tokenizer.apply_chat_template(CHAT, add_generation_prompt=True)["input_ids"]


def our_prompt(folder):
    return Codec.of(folder).encode(ChatTemplate.of(folder).render(CHAT))


@pytest.fixture
def base(tmp_path):
    return save_tokenizer(make_wrapped(tmp_path / "base", "mistral", vocab_size=272))


@pytest.mark.parametrize("in_jinja_file", [True, False])
def test_the_adapters_template_end_token_and_added_tokens_are_used(tmp_path, base, in_jinja_file):
    (base / "chat_template.jinja").write_text(CHATML)
    (base / "special_tokens_map.json").write_text('{"eos_token": "<|endoftext|>"}')
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.chat_template, tokenizer.eos_token = OWN, "<fill>"
    tokenizer.add_tokens(["<new>"])
    adapter = tuned_adapter(base, tmp_path / "adapter")
    tokenizer.save_pretrained(adapter, save_jinja_files=in_jinja_file)
    expected, job = their_prompt(adapter), job_of(base, adapter)
    assert expected != their_prompt(base)
    with opened(job) as previewed:
        assert our_prompt(previewed.context.model_path) == expected
    assert not job.run_folder.path.exists()
    assert list(map(their_prompt, exports(base, adapter))) == [expected] * 2
    assert our_prompt(model_folder(job)) == expected
    assert tokenizer.eos_token_id in Codec.of(model_folder(job)).end_ids


def test_the_base_supplies_a_template_that_the_adapter_lacks(tmp_path, base):
    adapter = tuned_adapter(base, tmp_path / "adapter", chat_template=None)
    assert our_prompt(model_folder(started(base, adapter))) == their_prompt(base)


def test_an_exported_adapter_has_the_bases_tokenizer(tmp_path, base):
    adapter = tuned_adapter(base, tmp_path / "adapter")
    for pattern in TOKENIZER_PATTERNS:
        for file in adapter.glob(pattern):
            file.unlink()
    assert their_prompt(exports(base, adapter)[1]) == their_prompt(base)


def test_equal_files_need_no_copy_and_no_message(tmp_path, base):
    adapter = save_tokenizer(tuned_adapter(base, tmp_path / "adapter"))
    assert model_folder(job := started(base, adapter)) == base
    assert start_rules.check(job).warnings == []


def test_a_resume_needs_the_same_template_wherever_the_files_are(tmp_path, base):
    adapter = tuned_adapter(base, tmp_path / "adapter", chat_template=OWN)
    expected = logits(load(model_folder(started(base, adapter))))
    prepare_model(job := job_of(base.rename(tmp_path / "moved"), adapter))
    with pytest.raises(ConfigError, match="has a LoRA adapter"):
        prepare_model(job_of(tmp_path / "moved"))
    (adapter / "chat_template.jinja").write_text("another")
    with pytest.raises(ConfigError, match="differs in: chat template"):
        prepare_model(job)
    assert torch.equal(logits(load(model_folder(job))), expected)
    assert (model_folder(job) / "chat_template.jinja").read_text() == OWN


def test_a_job_without_trainers_leaves_the_run_its_template(tmp_path, base):
    job = started(base, tuned_adapter(base, tmp_path / "adapter", chat_template=OWN))
    prepare_model(other := job_of(base, "", "--rollout.debug_mode=rollout_only"))
    record_model(other, fresh=True)
    assert model_folder(other) == base
    prepare_model(job)
    assert (model_folder(job) / "chat_template.jinja").read_text() == OWN


def test_links_to_a_model_in_the_run_folder_move_with_it(tmp_path, base):
    adapter = tuned_adapter(base, tmp_path / "adapter", chat_template=OWN)
    source = shutil.copytree(base, tmp_path / "run/model")
    Conversion.of(source, adapter).write(tmp_path / "run/converted")
    moved = source.parent.rename(tmp_path / "moved")
    assert torch.equal(logits(load(moved / "converted")), logits(load(base)))


def test_a_damaged_tokenizer_file_is_blamed_on_the_adapter(tmp_path, base):
    (file := tuned_adapter(base, tmp_path / "adapter") / "tokenizer.json").write_text("{")
    (problem,) = start_rules.check(job_of(base, file.parent)).problems
    assert problem.startswith("lora.adapter_path") and f"{file} is not JSON" in problem


def test_a_run_of_an_earlier_release_keeps_the_template_of_its_base(tmp_path, base):
    job = started(base, adapter := tuned_adapter(base, tmp_path / "adapter"))
    record = json.loads((path := metadata_folder(job) / RECORD_FILE).read_text())
    path.write_text(json.dumps({key: record[key] for key in ("lora", "initial")}))
    shutil.rmtree(metadata_folder(job) / "transformers")
    (adapter / "chat_template.jinja").write_text(OWN)
    prepare_model(job)
    require_same_model(job, job)
    assert model_folder(job) == base


@pytest.mark.parametrize("place", ["huggingface/lora_adapter", "huggingface/sft", "lora_adapter"])
def test_an_adapter_that_comes_with_the_model_needs_a_decision(tmp_path, base, place):
    adapter = tuned_adapter(base := base.rename(tmp_path / "huggingface"), tmp_path / place)
    undecided = resolve([f"--job.dump_folder={tmp_path / 'run'}", f"--model.hf_assets_path={base}"])
    (problem,) = start_rules.check(undecided).problems
    assert f"{adapter} would not be applied" in problem
    assert start_rules.check_inputs(undecided).problems == [problem]
    for choice in ("", f"{adapter}/"):
        assert start_rules.check(job_of(base, choice)) == start_rules.Report()
    started(base, "")  # a run that began without it resumes
    assert start_rules.check(undecided) == start_rules.Report([], [problem])


@pytest.mark.parametrize("family", ["gemma3", "qwen3_5"])
def test_factors_of_a_vision_tower_are_dropped_only_if_untrained(tmp_path, family):
    base, auto = make_wrapped(tmp_path / "base", family), AutoModelForImageTextToText
    adapter = tuned_adapter(base, tmp_path / "adapter", auto)
    assert any(".vis" in key for key in load_file(adapter / ADAPTER_WEIGHTS))
    _, alone = exports(base, adapter)
    assert torch.equal(logits(load(base, alone, auto)), logits(load(base, adapter, auto)))
    with pytest.raises(ConfigError, match=r"has trained \S+\.vis.*merge the adapter"):
        job_lora(job_of(base, make_adapter(base, tmp_path / "trained", auto)), base)


@pytest.mark.parametrize("change", [("base_model.model.", ""), (".weight", ".default.weight")])
def test_keys_may_be_spelled_as_other_trainers_do(tmp_path, base, change):
    file = tuned_adapter(base, tmp_path / "adapter") / ADAPTER_WEIGHTS
    expected = logits(load(base, file.parent))
    stored = {key: tensor.clone() for key, tensor in load_file(file).items()}
    save_file(renamed := {key.replace(*change): t.clone() for key, t in stored.items()}, file)
    assert_exports_compute(base, file.parent, expected)
    save_file(stored | renamed, file)
    assert "holds both" in start_rules.check(job_of(base, file.parent)).problems[0]


@pytest.mark.parametrize("way", [None, "causal", "as_in_memory"])
@pytest.mark.parametrize("family", ["qwen3_5", "gemma3"])
def test_an_export_loads_with_the_class_that_made_the_initial_adapter(tmp_path, family, way):
    base = make_wrapped(tmp_path / "base", family)
    base = save_again(base, tmp_path / "saved", way) if way else base
    adapter = tuned_adapter(base, tmp_path / "adapter")
    assert_exports_compute(base, adapter, logits(load(base, adapter)))
