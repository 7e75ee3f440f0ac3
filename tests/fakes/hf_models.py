"""Tiny random models of each family, written by transformers."""

import json

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from torchtitan_rl_ft.models.tiny import TinySpec, tiny_model_files
from torchtitan_rl_ft.trainer.losses.reference import load_hf_weights
from torchtitan_rl_ft.trainer.model_spec import build_model_spec

# With three heads, two FSDP ranks split a head.
SHARED = {
    "vocab_size": 17,
    "hidden_size": 48,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 3,
    "num_key_value_heads": 1,
    "max_position_embeddings": 512,
    "rms_norm_eps": 1e-3,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
SCALED = {"factor": 4.0, "original_max_position_embeddings": 128}
VARIANTS = {
    "llama2": {"model_type": "llama", "num_key_value_heads": 3},
    "smollm2": {"model_type": "llama", "rope_theta": 1e5, "tie_word_embeddings": True},
    "llama3": {
        "model_type": "llama",
        "rope_theta": 5e5,
        "tie_word_embeddings": True,
        "attention_bias": True,
        "rope_scaling": {"rope_type": "llama3", "low_freq_factor": 2.0, "high_freq_factor": 8.0}
        | SCALED,
    },
    "qwen2": {"model_type": "qwen2", "rope_theta": 1e6, "tie_word_embeddings": True},
    "qwen2-yarn": {
        "model_type": "qwen2",
        "rope_theta": 1e3,
        "rope_scaling": {"type": "yarn", "beta_fast": 4.0} | SCALED,
    },
    "qwen3": {"model_type": "qwen3", "rope_theta": 1e6, "head_dim": 32, "attention_bias": True},
    "qwen3-linear": {
        "model_type": "qwen3",
        "rope_theta": 1e3,
        "head_dim": 32,
        "tie_word_embeddings": True,
        "rope_scaling": {"type": "linear", "factor": 2.0},
    },
}


def make_model(folder, variant, *, like_the_hub=True, **changes):
    """`like_the_hub`: bfloat16 shards and a config in the layout of transformers 4."""
    fields = json.dumps(SHARED | VARIANTS[variant] | changes)
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**json.loads(fields)))
    return save_random(model, folder, json.loads(fields), like_the_hub, "30KB")


def save_random(model, folder, fields, like_the_hub, shard_size):
    """Draw all weights anew, and save them with a tokenizer."""
    for name, parameter in model.named_parameters():  # also biases and norms
        torch.nn.init.normal_(parameter, mean=float("norm" in name), std=0.2)
    if like_the_hub:
        model.bfloat16().save_pretrained(folder, max_shard_size=shard_size)
        more = {"architectures": [type(model).__name__], "torch_dtype": "bfloat16"}
        (folder / "config.json").write_text(json.dumps(fields | more))
    else:
        model.save_pretrained(folder)
    for name, data in tiny_model_files(0, TinySpec()).items():
        if name.startswith("tokenizer"):
            (folder / name).write_bytes(data)
    return folder


def titan_model(folder):
    spec = build_model_spec("qwen3", "tiny", str(folder))
    model = spec.model.build()
    load_hf_weights([model], spec.state_dict_adapter(spec.model, str(folder)), str(folder))
    return model.requires_grad_(False)


def transformers_model(folder):
    model, report = AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.float32, output_loading_info=True
    )
    assert not any(report.values()), report
    return model.requires_grad_(False)
