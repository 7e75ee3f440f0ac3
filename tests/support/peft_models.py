"""Adapters that PEFT itself makes and applies. It is installed on first use."""

import functools
import sys

import torch
from transformers import AutoModelForCausalLM
from wrapped_models import with_plain_tokens

from benchmarks.versus_trl.install import peft_folder


@functools.cache
def peft():
    sys.path.append(str(peft_folder()))
    import peft

    return peft


def load(model, adapter=None, auto=AutoModelForCausalLM):
    base = with_plain_tokens(auto.from_pretrained(model, dtype=torch.float32))
    base.get_input_embeddings().padding_idx = None
    return peft().PeftModel.from_pretrained(base, adapter, is_trainable=True) if adapter else base


def make_adapter(model, folder, auto=AutoModelForCausalLM, **options):
    """An adapter that changes the model's output."""
    options = {"r": 3, "lora_alpha": 5, "target_modules": "all-linear", **options}
    torch.manual_seed(0)
    adapted = peft().get_peft_model(load(model, auto=auto), peft().LoraConfig(**options))
    for name, parameter in adapted.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=0.02)
    adapted.save_pretrained(folder)
    return folder
