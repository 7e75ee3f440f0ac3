"""What both sides train on, as arguments of smollm2_135m.toml."""

from __future__ import annotations

import json
from pathlib import Path

from examples.make_destinations import CITIES

CONSTANT = "--optimizer.lr 1e-9 --rl.eval_prompts 0"
"""Nothing is learned, so answers keep their length."""

LOADS = {
    "short": f"{CONSTANT} --training.steps 6",
    "long": f"{CONSTANT} --training.steps 4 --rollout.max_response_tokens 64",
    "long_small": f"{CONSTANT} --training.steps 6 --rl.groups_per_step 2 "
    "--rollout.max_response_tokens 64",
    "learn": "--rl.groups_per_step 4 --optimizer.lr 2e-5 --training.steps 9 --rl.eval_interval 3 "
    "--rl.eval_prompts 50",
}

TINY = "--rl.groups_per_step 2 --rl.samples_per_prompt 4"
QUICK = {
    "short": f"{TINY} --training.steps 2 --rollout.max_response_tokens 8",
    "long": f"{TINY} --training.steps 2 --rollout.max_response_tokens 40",
    "long_small": f"{TINY} --training.steps 2 --rollout.max_response_tokens 40 "
    "--rl.groups_per_step 1 --rl.samples_per_prompt 8",
    "learn": f"{TINY} --training.steps 3 --rollout.max_response_tokens 8 --rl.eval_prompts 10",
}


def arguments(load: str, scratch: Path, *, quick: bool) -> list[str]:
    """The long loads' data is written to `scratch`."""
    found = [*LOADS[load].split(), *(QUICK[load].split() if quick else [])]
    if load.startswith("long"):
        reward = Path(__file__).with_name("long_reward.py")
        found += ["--data.path", str(_stories(scratch)), "--rl.reward", f"{reward}:compute_score"]
    return found


def _stories(scratch: Path) -> Path:
    path = scratch / "stories.jsonl"
    with path.open("w") as file:
        for city in CITIES.split():
            prompt = [
                {"role": "system", "content": "You are a writer."},
                {"role": "user", "content": f"Write a long story about a trip to {city}."},
            ]
            print(json.dumps({"prompt": prompt, "answer": city}), file=file)
    return path
