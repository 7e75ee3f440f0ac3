"""The agent of turns.py. It uses a plain HTTP client, so that nearly all time is the job's."""

from __future__ import annotations

import argparse
import json
import random
import urllib.request
from pathlib import Path
from typing import Any

TEXT = Path(argparse.__file__).read_text()
TOOLS = [{"type": "function", "function": {"name": "read", "description": "Read a file."}}]


def excerpt(rng: random.Random, chars: int) -> str:
    start = rng.randrange(len(TEXT) - chars)
    return TEXT[start : start + chars].strip()


def play(base_url: str, api_key: str, seed: int, turns: int, role: str) -> float:
    """Answers each reply with a file's text, in a message of this role."""
    rng = random.Random(seed)
    messages: list[dict[str, Any]] = [
        {"role": "system", "content": TEXT[:4000]},
        {"role": "user", "content": excerpt(rng, 1000)},
    ]
    for _ in range(turns):
        body = json.dumps({"messages": messages, "tools": TOOLS if role == "tool" else []})
        headers = {"Authorization": f"Bearer {api_key}"}
        request = urllib.request.Request(f"{base_url}/chat/completions", body.encode(), headers)
        with urllib.request.urlopen(request) as answer:
            reply = json.load(answer)["choices"][0]["message"]
        named = {"tool_call_id": reply["tool_calls"][0]["id"]} if role == "tool" else {}
        messages += [reply, {"role": role, "content": excerpt(rng, 2000), **named}]
    return 1.0
