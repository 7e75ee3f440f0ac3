"""Writes Qwen3 models of the released sizes with random weights.

Its arguments are a folder with a tokenizer, the folder for the models, and their sizes.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, GenerationConfig, Qwen3Config

FIELDS = (
    *("hidden_size", "intermediate_size", "num_hidden_layers"),
    *("num_attention_heads", "num_key_value_heads", "vocab_size"),
)
SIZES = {
    "0.6B": (1024, 3072, 28, 16, 8, 151936),
    "1.7B": (2048, 6144, 28, 16, 8, 151936),
    "4B": (2560, 9728, 36, 32, 8, 151936),
    "tiny": (128, 256, 2, 2, 1, 49152),
}


def write(size: str, tokenizer: Path, target: Path) -> None:
    """`target` exists only once it is complete."""
    generation = GenerationConfig.from_pretrained(tokenizer)
    config = Qwen3Config.from_dict(
        dict(zip(FIELDS, SIZES[size], strict=True))
        | {"head_dim": 128, "tie_word_embeddings": True, "max_position_embeddings": 40960}
        | {"rope_parameters": {"rope_type": "default", "rope_theta": 1e6}}
        | {"bos_token_id": generation.bos_token_id, "eos_token_id": generation.eos_token_id}
    )
    torch.manual_seed(0)
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"):
        model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    unfinished = target.with_name(f"{target.name}.unfinished")
    model.save_pretrained(unfinished)
    for name in ("generation_config.json", "tokenizer.json", "tokenizer_config.json"):
        shutil.copyfile(tokenizer / name, unfinished / name)
    unfinished.rename(target)


if __name__ == "__main__":
    for each in sys.argv[3:]:
        write(each, Path(sys.argv[1]), Path(sys.argv[2], each))
