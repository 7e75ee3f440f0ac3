"""Plays the held-out rows greedily with transformers alone, and counts the correct answers.

Each row is also played with the tool's result withheld, which leaves the model to guess.
"""

import argparse
import copy
import json
import os
import re
from pathlib import Path
from typing import Any

import torch
from lookup import lookup, reward
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils import get_json_schema

Chat = list[dict[str, Any]]

TOOLS = (
    f"\n\nTools:\n{json.dumps(get_json_schema(lookup))}\n\nTo call a tool, write:\n"
    '<tool_call>\n{"name": ..., "arguments": {...}}\n</tool_call>'
)


def with_tools(prompt: Chat) -> Chat:
    """SmolLM2's chat template drops tools and calls, so write them as training does."""
    chat = copy.deepcopy(prompt)
    chat[0]["content"] += TOOLS
    for message in chat:
        for call in message.pop("tool_calls", ()):
            message["content"] += f"<tool_call>\n{json.dumps(call['function'])}\n</tool_call>"
    return chat


def run_tool(reply: str) -> str | None:
    """The result of the reply's call, if it has one."""
    if not (found := re.search("<tool_call>(.*?)(</tool_call>|$)", reply, re.DOTALL)):
        return None
    try:
        call = json.loads(found[1])
        return {"lookup": lookup}[call["name"]](**call["arguments"])
    except (ValueError, LookupError, TypeError) as e:
        return str({"error": str(e)})


@torch.inference_mode()
def add_replies(model: Any, tokenizer: Any, chats: list[Chat], max_tokens: int) -> None:
    """Computes the chats' common start once, so the padding goes after it."""
    if not chats:
        return
    rows = tokenizer.apply_chat_template(chats, add_generation_prompt=True, return_dict=False)
    shared, width = len(os.path.commonprefix(rows)) - 1, max(map(len, rows))
    ids = torch.tensor([row[:shared] + [-1] * (width - len(row)) + row[shared:] for row in rows])
    cache = model(ids[:1, :shared], use_cache=True, logits_to_keep=1).past_key_values
    cache.batch_repeat_interleave(len(rows))
    output = model.generate(
        ids.clamp(min=0),
        attention_mask=(ids >= 0).long(),
        past_key_values=cache,
        max_new_tokens=max_tokens,
        do_sample=False,
    )
    for chat, reply in zip(chats, output[:, width:], strict=True):
        text = tokenizer.decode(reply, skip_special_tokens=True)
        chat.append({"role": "assistant", "content": text})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="an export folder or a hub name")
    parser.add_argument("--rows", type=int, help="score only the first rows")
    args = parser.parse_args()
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
    lines = Path(__file__).with_name("test.jsonl").read_text().splitlines()
    rows = [json.loads(line) for line in lines[: args.rows]]

    asked = [with_tools(row["prompt"]) for row in rows]
    add_replies(model, tokenizer, asked, 40)
    results = [run_tool(chat[-1]["content"]) for chat in asked]
    print(f"called the tool: {sum(map(bool, results))} of {len(rows)}")
    for name, instead in (("correct with the result withheld", "No record."), ("correct", "")):
        chats = [
            [*chat, {"role": "tool", "content": instead or result}] if result else chat
            for chat, result in zip(asked, results, strict=True)
        ]
        add_replies(model, tokenizer, [chat for chat in chats if chat[-1]["role"] == "tool"], 8)
        correct = sum(reward(chats, [row["answer"] for row in rows]))
        print(f"{name}: {correct:.0f} of {len(rows)}")


if __name__ == "__main__":
    main()
