"""A small chat model with tools, on which tests can script any reply."""

import json
from pathlib import Path

import numpy as np
from safetensors.numpy import load, save_file
from support.chat_models import byte_tokenizer, save_tokenizer

from torchtitan_rl_ft.models.tiny import TinySpec, tiny_model_files
from torchtitan_rl_ft.task.chat.codec import Codec

TAGS = ["<tool_call>", "</tool_call>", "<tool_response>", "</tool_response>", "<think>", "</think>"]
TOOL_CHATML = (
    "{% if tools %}<|open|>tools\n{{ tools | tojson }}<|close|>\n{% endif %}"
    "{% for m in messages %}{% if m.role == 'tool' %}"
    "{% if loop.previtem.role != 'tool' %}<|open|>user\n{% endif %}"
    "<tool_response>{{ m.content }}</tool_response>"
    "{% if loop.last or loop.nextitem.role != 'tool' %}<|close|>\n{% endif %}"
    "{% else %}<|open|>{{ m.role }}\n{{ m.content }}"
    "{% for c in m.tool_calls %}<tool_call>\n{{ c.function | tojson }}\n</tool_call>{% endfor %}"
    "<|close|>\n{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}<|open|>assistant\n{% endif %}"
)


def save_tool_model(folder: Path, template: str | None = TOOL_CHATML, tags=TAGS) -> Path:
    """A random Qwen3 with about one token per byte. As in Qwen3, `tags` are added tokens that are
    not special."""
    folder.mkdir(parents=True, exist_ok=True)
    tokenizer = byte_tokenizer()
    tokenizer.add_tokens(list(tags))
    size, spec = tokenizer.get_vocab_size(), TinySpec(max_positions=8192)
    files = tiny_model_files(0, spec)
    weights, rng = load(files["model.safetensors"]), np.random.default_rng(0)
    for name in ("model.embed_tokens.weight", "lm_head.weight"):
        weights[name] = rng.normal(0, spec.init_std, (size, spec.hidden_size)).astype(np.float32)
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
    end = tokenizer.token_to_id("<|endoftext|>")
    ids = {f"{name}_token_id": end for name in ("bos", "eos", "pad")}
    config = json.loads(files["config.json"]) | ids | {"vocab_size": size}
    (folder / "config.json").write_text(json.dumps(config))
    return save_tokenizer(folder, tokenizer, chat_template=template, eos_token="<|close|>")


def call_text(tool: str, /, **arguments: object) -> str:
    return f"<tool_call>\n{json.dumps({'name': tool, 'arguments': arguments})}\n</tool_call>"


def reply_ids(codec: Codec, text: str) -> list[int]:
    """The tokens of a model that writes `text` and ends its turn."""
    return [*codec.encode(text), codec.end_ids[0]]
