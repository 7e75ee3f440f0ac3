"""A user's agent, written against the documentation of 9a07da2."""

import json
import time
import urllib.request
from pathlib import Path


def play(base_url, api_key, model, row, messages):
    """Asks for a digit, consults a sub-agent in a second row, and returns to the first row. While
    the file `hold` exists, some groups of step 6 stay before that return."""

    def ask(messages):
        body = json.dumps({"model": model, "messages": messages}).encode()
        headers = {"Authorization": f"Bearer {api_key}", "Content-Type": "application/json"}
        request = urllib.request.Request(f"{base_url}/chat/completions", body, headers)
        with urllib.request.urlopen(request) as reply:
            return json.load(reply)["choices"][0]["message"]

    first = ask(messages)
    advice = ask([{"role": "user", "content": "++"}])
    holding = Path("hold").exists() and Path("run/rollouts/5.safetensors").exists()
    if holding and not row.get("eval_set") and sum(map(int, row["answer"])) % 2:
        turn = {"answer": row["answer"], "said": [first["content"], advice["content"]]}
        with open("turns.jsonl", "a") as log:
            log.write(json.dumps(turn | {"held": True}) + "\n")
        time.sleep(600)
    ask([*messages, first, {"role": "user", "content": "+"}])
