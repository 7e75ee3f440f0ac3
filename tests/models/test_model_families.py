"""Every family computes what transformers computes, and other models are refused by name."""

import shutil

import pytest
import torch
import torch.distributed.checkpoint as dcp
from hf_models import VARIANTS, make_model, titan_model, transformers_model
from model_configs import edit_config, problems
from safetensors.torch import load_file, save_file

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.setup import prepare_model
from torchtitan_rl_ft.models.families import FAMILIES, read_architecture
from torchtitan_rl_ft.models.hf_config import read_hf_config
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.weights.engine_parameters import engine_parameters, known_family
from torchtitan_rl_ft.weights.export.dcp import checkpoint_weights
from torchtitan_rl_ft.weights.export.writer import write_export
from torchtitan_rl_ft.weights.manifest import checkpoint_manifest

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
LFS_POINTER = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 1\n"


@pytest.fixture
def folder(tmp_path):
    return make_tiny_model(tmp_path / "my-model", 0, TinySpec(tie_word_embeddings=True))


@pytest.mark.parametrize("like_the_hub", [True, False])
@pytest.mark.parametrize("variant", VARIANTS)
def test_logits_match_transformers_and_the_export_is_exact(tmp_path, variant, like_the_hub):
    source = make_model(tmp_path / "model", variant, like_the_hub=like_the_hub)
    assert problems(source) == []
    model, tokens = titan_model(source), torch.randint(16, (2, 200))
    expected = transformers_model(source)(tokens).logits
    torch.testing.assert_close(model(tokens), expected, rtol=0, atol=1e-3)

    dcp.save(model.state_dict(), checkpoint_id=tmp_path / "dcp", no_dist=True)
    weights, out = checkpoint_weights(tmp_path / "dcp", read_architecture(source)), tmp_path / "out"
    dtype = "bfloat16" if like_the_hub else None
    write_export(out, weights, metadata=source, dtype=dtype, record={})
    assert checkpoint_manifest(out).model_digest == checkpoint_manifest(source).model_digest
    torch.testing.assert_close(transformers_model(out)(tokens).logits, expected)


def test_the_checksum_proof_knows_every_family():
    assert all(known_family({"model_type": family}) for family in FAMILIES)


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"model_type": "gpt2"}, "only llama, qwen2, qwen3"),
        ({"architectures": ["Qwen3ForSequenceClassification"]}, "architectures"),
        ({"hidden_act": "gelu"}, "hidden_act"),
        ({"mlp_bias": True}, "mlp_bias"),
        ({"partial_rotary_factor": 0.5}, "partial_rotary_factor"),
        ({"rope_parameters": {"partial_rotary_factor": 0.5}}, "partial_rotary_factor"),
        ({"rope_scaling": {"type": "dynamic", "factor": 2}}, "rope_scaling.rope_type"),
        ({"rope_scaling": {"type": "yarn", "attention_factor": 2}}, "attention_factor"),
        ({"rope_scaling": {"rope_type": "llama3", "factor": 8}}, "low_freq_factor"),
        ({"rope_theta": None}, "rope_theta"),
        ({"use_sliding_window": True, "max_window_layers": 1}, "use_sliding_window"),
        ({"layer_types": ["full_attention", "sliding_attention"]}, "layer_types"),
        ({"quantization_config": {"bits": 4}}, "quantization_config"),
        ({"auto_map": {"AutoModelForCausalLM": "own.Model"}}, "auto_map"),
        ({"hidden_size": "64"}, "hidden_size"),
        ({"num_key_value_heads": 3}, "num_key_value_heads"),
        ({"vocab_size": 20}, "has shape [16, 64], but config.json implies [20, 64]"),
        ({"tie_word_embeddings": False}, "lack lm_head.weight"),
        ({"num_hidden_layers": 1}, "hold model.layers.1."),
    ],
)
def test_a_config_that_cannot_be_carried_is_refused(folder, fields, named):
    edit_config(folder, fields)
    (problem,) = problems(folder)
    assert named in problem


def test_a_job_without_trainers_takes_other_families(folder):
    edit_config(folder, {"model_type": "mistral"})
    assert problems(folder, "--rollout.debug_mode=rollout_only") == []


@pytest.mark.parametrize(
    ("files", "named"),
    [
        ({"model.safetensors": LFS_POINTER}, "git lfs pull"),
        ({"tokenizer.json": LFS_POINTER}, "git lfs pull"),
        ({"model.safetensors": "half"}, "truncated"),
        ({"model.safetensors": None, "pytorch_model.bin": ""}, "convert .bin weights"),
        ({"tokenizer.json": None, "tokenizer.model": ""}, "no tokenizer.json"),
        ({"config.json": None, "adapter_config.json": "{}"}, "LoRA"),
        ({"config.json": "[]"}, "not a JSON object"),
        ({"old.safetensors": ""}, "old.safetensors would be loaded"),
        ({"model.safetensors.index.json": '{"weight_map": {"w": "2.safetensors"}}'}, "is missing"),
        ({"model.safetensors.index.json": '{"weight_map": {"w": "../2.safetensors"}}'}, "beside"),
    ],
)
def test_a_flawed_folder_gets_one_error(folder, files, named):
    for name, text in files.items():
        (folder / name).unlink() if text is None else (folder / name).write_text(text)
    (problem,) = problems(folder)
    assert named in problem


def test_typing_errors_get_hints(folder):
    assert "did you mean 'my-model'" in problems(folder.with_name("my-modle"))[0]
    assert f"{folder} does" in problems(folder.parent)[0]
    assert "name the model's directory" in problems(folder / "config.json")[0]
    assert "did you mean 'tiny'" in problems("", "--model.flavor=TINY")[0]
    assert "only a hub model" in problems(folder, "--model.revision=v1")[0]


def test_links_subfolders_and_redundant_tensors_change_nothing(folder, tmp_path):
    tokens = torch.arange(16)[None]
    expected, tensors = titan_model(folder)(tokens), load_file(folder / "model.safetensors")
    extra = {
        "lm_head.weight": tensors["model.embed_tokens.weight"].clone(),
        "model.layers.0.self_attn.rotary_emb.inv_freq": torch.ones(8),
    }
    save_file(tensors | extra, tmp_path / "blob")
    shutil.copytree(folder, folder / "original")
    (folder / "model.safetensors").unlink()
    (folder / "model.safetensors").symlink_to(tmp_path / "blob")
    resolved = resolve([f"--model.hf_assets_path={folder}"])
    prepare_model(resolved)
    assert problems(folder) == []
    assert torch.equal(titan_model(folder)(tokens), expected)
    assert engine_parameters({n: t.shape for n, t in extra.items()}, read_hf_config(folder)) == {}

    extra["lm_head.weight"][-1, -1] += 1
    save_file(tensors | extra, tmp_path / "blob")
    with pytest.raises(ConfigError, match="tie_word_embeddings, but the stored lm_head"):
        prepare_model(resolved)


def test_end_tokens_come_from_all_three_places(folder):
    (folder / "generation_config.json").write_text('{"eos_token_id": [7, 0]}')
    (folder / "tokenizer_config.json").write_text('{"eos_token": {"content": ">"}}')
    assert Codec.of(folder).end_ids == (0, 2, 7, 13)


def test_attn_factor_scales_the_amplitude_of_yarn(tmp_path):
    """transformers ignores SGLang's key, but takes the whole amplitude as `attention_factor`."""
    folder, tokens = make_model(tmp_path / "model", "qwen2-yarn"), torch.arange(16)[None]
    yarn = read_hf_config(folder)["rope_scaling"]
    edit_config(folder, {"rope_scaling": yarn | {"attention_factor": 1.0}})
    expected = transformers_model(folder)(tokens).logits
    edit_config(folder, {"rope_scaling": yarn | {"attn_factor": 0.8782488562869419}})
    assert problems(folder) == []
    torch.testing.assert_close(titan_model(folder)(tokens), expected, rtol=0, atol=1e-3)


@pytest.mark.parametrize(
    ("scaling", "limit"), [(None, 512), ({"type": "linear", "factor": 2}, 1024)]
)
def test_samples_and_rows_must_fit_the_context(folder, scaling, limit):
    edit_config(folder, {"rope_scaling": scaling})
    keys = (f"--rollout.max_response_tokens={limit - 10}", "--rollout.max_prompt_tokens=10")
    assert problems(folder, *keys, f"--training.seq_len={limit}") == []
    (problem,) = problems(folder, *keys, f"--training.seq_len={limit + 1}")
    assert f"{limit} tokens: lower training.seq_len" in problem
    (problem,) = problems(folder, keys[0], "--rollout.max_prompt_tokens=11")
    assert f"can have {limit} tokens" in problem and "rollout.max_response_tokens" in problem
