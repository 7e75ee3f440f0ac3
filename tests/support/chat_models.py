"""Folders of small chat models, whose tokenizers can write any text."""

import json
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers

CHATML = (
    "{% for m in messages %}<|open|>{{ m.role }}\n{{ m.content }}<|close|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|open|>assistant\n{% endif %}"
)
SPECIAL = ["<|endoftext|>", "<|open|>", "<|close|>", "<fill>", "<answer>", "</answer>"]


def byte_tokenizer() -> Tokenizer:
    merges = [("1", "2"), ("Ġ", "Ġ"), ("e", "r"), ("s", "s")]
    tokens = [*sorted(pre_tokenizers.ByteLevel.alphabet()), *map("".join, merges)]
    tokenizer = Tokenizer(models.BPE({t: i for i, t in enumerate(tokens)}, merges))
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence(
        [pre_tokenizers.Digits(), pre_tokenizers.ByteLevel(add_prefix_space=False)]
    )
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(SPECIAL)
    return tokenizer


def save_tokenizer(folder: Path, tokenizer: Tokenizer | None = None, **settings: object) -> Path:
    (tokenizer or byte_tokenizer()).save(str(folder / "tokenizer.json"))
    defaults = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": "<|endoftext|>",
        "chat_template": CHATML,
    }
    (folder / "tokenizer_config.json").write_text(json.dumps(defaults | settings))
    return folder
