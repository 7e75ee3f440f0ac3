"""A tiny random model that calls a tool: a whole call is one of its tokens. Most replies are one
call and some digits, and the others only digits."""

import json

import numpy as np
from safetensors.numpy import load_file, save_file
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers

from torchtitan_rl_ft.models.tiny import make_tiny_model

UNKNOWN, ASSISTANT, END, USER = range(4)
AMOUNTS = {4: 1, 5: 2}  # by the token of the call
DIGITS = slice(6, 16)

TEMPLATE = (
    "{% for m in messages %}{{ '<assistant>' if m.role == 'assistant' else '<user>' }}"
    "{{ m.content }}<eos>{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}"
)


def make_calling_model(folder, call_logit=4.5, end_logit=-1.0, calls=(), spec=None, experts=False):
    """`calls` replaces the texts of its two calls."""
    if experts:
        weights = _weights_with_experts(folder)
    else:
        weights = load_file(make_tiny_model(folder, 0, spec) / "model.safetensors")
    save_tokenizer(folder, calls)
    # Two dimensions of the residual stream tell the head whether a reply starts or goes on.
    for name in weights:
        if name.endswith(("o_proj.weight", "down_proj.weight")):
            weights[name][:2] = 0
    embedding, size = weights["model.embed_tokens.weight"], 8.0  # which the last norm keeps
    embedding[:, :2] = 0, size
    embedding[ASSISTANT, :2] = size, 0
    first, later = logits = np.full((2, len(embedding)), -24.0)
    first[list(AMOUNTS)], first[DIGITS] = call_logit, 0
    later[END], later[DIGITS] = end_logit, 0
    weights["lm_head.weight"][:, :2] = logits.T / size
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    return folder


def _weights_with_experts(folder):
    from moe_models import make_moe  # which imports torch

    weights = load_file(make_moe(folder, like_the_hub=False, hidden_size=64) / "model.safetensors")
    for name, weight in weights.items():
        if "norm" in name:
            weight[:] = 1
        elif name.endswith("mlp.gate.weight"):
            weight *= 100
            weight[:, :2] = 0  # or all tokens would choose the same experts
        else:
            weight /= 10
    return weights


def save_tokenizer(folder, calls=()):
    special = ["<unk>", "<assistant>", "<eos>", "<user>"]
    adds = (json.dumps({"name": "add", "arguments": {"amount": n}}) for n in AMOUNTS.values())
    calls = calls or [f"<tool_call>{call}</tool_call>" for call in adds]
    tokens = [*special, *calls, *"0123456789"]
    tokenizer = Tokenizer(models.WordLevel({t: i for i, t in enumerate(tokens)}, tokens[UNKNOWN]))
    tokenizer.pre_tokenizer = pre_tokenizers.Split(Regex(r"\d"), behavior="isolated")
    tokenizer.decoder = decoders.Fuse()
    tokenizer.add_special_tokens(special)
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": tokens[END]}
    (folder / "tokenizer_config.json").write_text(
        json.dumps(settings | {"chat_template": TEMPLATE})
    )
