"""An agent that asks again, runs sub-agents in parallel, and rewrites its history.

It appends each finished episode to $CALLS/played. While $CALLS/hold-INDEX exists, the first
sub-agent of that data row waits between its two requests, with its pid in $CALLS/held-INDEX.
"""

import json
import os
import random
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path


def play(base_url, api_key, model, row):
    folder, index, exchanges = Path(os.environ["CALLS"]), row["index"], []

    def ask(*texts):
        roles = ("user", "assistant")
        messages = [{"role": roles[i % 2], "content": text} for i, text in enumerate(texts)]
        request = urllib.request.Request(
            f"{base_url}/chat/completions",
            json.dumps({"model": model, "messages": messages}).encode(),
            {"Authorization": f"Bearer {api_key}", "Content-Type": "application/json"},
        )
        with urllib.request.urlopen(request) as response:
            reply = json.load(response)["choices"][0]["message"]["content"]
        exchanges.append((messages, reply))
        return reply

    def sub_agent(number):
        time.sleep(random.SystemRandom().uniform(0, 0.05))  # the order differs in each run
        draft = ask(part := f"0{number}{plan[:4]}")
        if number == 0 and (gate := folder / f"hold-{index}").exists():
            with open(folder / f"held-{index}", "a") as held:
                print(os.getpid(), file=held)
            while gate.exists():
                time.sleep(0.05)
        return ask(part, draft, "5")[:2]

    answer = plan = ask(task := str(100 + index))
    if len(plan) % 2:
        answer = plan = ask(task)
    if plan[0] not in "01":
        with ThreadPoolExecutor() as threads:
            results = "".join(threads.map(sub_agent, range(2)))
        answer = ask(task, plan, results)
        if len(answer) > 3:
            answer = ask(task, f"{plan}000", results, answer, "9")
    reward = sum(map(int, answer)) / len(answer)
    with open(folder / "played", "a") as played:
        played.write(json.dumps({"index": index, "reward": reward, "exchanges": exchanges}) + "\n")
    return reward
