"""Scores the exports of a run with transformers and PEFT alone, and prints JSON.

    python benchmarks/lora/score.py RUN ROWS.jsonl

Decoding is greedy and in float32. An answer is correct if it is the city and nothing else.
"""

import json
import re
import sys
from pathlib import Path
from typing import Any

import torch
from peft import AutoPeftModelForCausalLM  # pyrefly: ignore[missing-import]
from transformers import AutoModelForCausalLM, AutoTokenizer

MAX_TOKENS = 8


@torch.inference_mode()
def percent_correct(model: Any, tokenizer: Any, rows: list[dict[str, Any]]) -> float:
    inputs = tokenizer.apply_chat_template(
        [row["prompt"] for row in rows],
        add_generation_prompt=True,
        padding=True,
        return_tensors="pt",
    )
    output = model.generate(**inputs, max_new_tokens=MAX_TOKENS, do_sample=False)
    texts = tokenizer.batch_decode(output[:, inputs.input_ids.shape[1] :], skip_special_tokens=True)
    right = [_words(text) == _words(row["answer"]) for text, row in zip(texts, rows, strict=True)]
    return 100 * sum(right) / len(rows)


def _words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


def main() -> None:
    run, data = map(Path, sys.argv[1:])
    rows = [json.loads(line) for line in data.read_text().splitlines()]
    tokenizer = AutoTokenizer.from_pretrained(run / "export", padding_side="left")
    model = AutoPeftModelForCausalLM.from_pretrained(run / "export_adapter", dtype=torch.float32)
    scores = {"adapter": percent_correct(model, tokenizer, rows)}
    with model.disable_adapter():
        scores["base"] = percent_correct(model, tokenizer, rows)
    rounded = AutoModelForCausalLM.from_pretrained(run / "export", dtype=torch.bfloat16).float()
    print(json.dumps(scores | {"rounded": percent_correct(rounded, tokenizer, rows)}))


if __name__ == "__main__":
    main()
