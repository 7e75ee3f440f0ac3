"""Fine-tunes as transformers and PEFT save them."""

import shutil

import torch
import transformers
from peft_models import load, peft

Auto = transformers.AutoModelForCausalLM


def _stored_class(folder):
    return getattr(transformers, transformers.AutoConfig.from_pretrained(folder).architectures[0])


def rebuilt(folder):
    """A new model that is given the weights, as tools that merge FSDP's shards make it."""
    loaded = _stored_class(folder).from_pretrained(folder)
    model = type(loaded)._from_config(loaded.config)
    model.load_state_dict(loaded.state_dict())
    return model


WAYS = {
    "causal": lambda source, target: Auto.from_pretrained(source).save_pretrained(target),
    "rebuilt": lambda source, target: rebuilt(source).save_pretrained(target, max_shard_size=40000),
    "as_in_memory": lambda source, target: rebuilt(source).save_pretrained(
        target, save_original_format=False
    ),
}


def save_again(source, target, way="causal"):
    WAYS[way](source, target)
    for file in (*source.glob("tokenizer*"), *source.glob("*processor*")):
        shutil.copy(file, target)
    return target


def tuned_adapter(base, folder, auto=Auto, **tokenizer):
    """One step of supervised training on text. `tokenizer` changes the one that is saved."""
    torch.manual_seed(0)
    config = peft().LoraConfig(
        r=4, target_modules=["q_proj", "v_proj", "qkv"], task_type="CAUSAL_LM"
    )
    model, tokens = peft().get_peft_model(load(base, auto=auto), config), torch.arange(3, 11)[None]
    model(input_ids=tokens, labels=tokens).loss.backward()
    torch.optim.Adam(model.parameters(), 0.02).step()
    model.save_pretrained(folder)
    if tokenizer:
        saved = transformers.AutoTokenizer.from_pretrained(base)
        for name, value in tokenizer.items():
            setattr(saved, name, value)
        saved.save_pretrained(folder)
    return folder


@torch.no_grad()
def logits(model):
    return model(input_ids=torch.arange(3, 12)[None]).logits
