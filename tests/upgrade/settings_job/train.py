"""A user's script, written against the documentation of 615361ac. It takes `--key value` pairs."""

import functools
import json
import os
import sys
import time
from pathlib import Path

import datasets
import grading

import torchtitan_rl_ft

WEIGHT = 0.5


def holding_after(step):
    return Path("hold").exists() and Path(f"run/rollouts/{step}.safetensors").exists()


def colour(completion_ids, image, mask, offset, **_):
    """Depends on the response, on the pixels of both images, and on the script's settings."""
    reds = [a.getpixel((0, 0))[0] + b.getpixel((0, 0))[0] for a, b in zip(image, mask, strict=True)]
    pairs = zip(completion_ids, reds, strict=True)
    return [offset + WEIGHT * grading.share(ids[0] + red) for ids, red in pairs]


class Width:
    """While the file `hold` exists, some groups of step 6 stay here."""

    def __init__(self, rubric):
        self.rubric = rubric

    def __call__(self, completions, image, answer, **_):
        if holding_after(5) and sum(map(int, answer[0])) % 2:
            with open("turns.jsonl", "a") as log:
                log.write('{"held": true}\n' * len(completions))
            time.sleep(600)
        return [each.width / self.rubric.unit for each in image]


def loss(tokens):
    """While the file `hold` exists, it runs out of memory once."""
    if holding_after(2) and not Path("struck").exists():
        Path("struck").touch()
        raise RuntimeError("CUDA out of memory. Tried to allocate 512.00 MiB.")
    return -tokens.ratio * tokens.advantage


def value_of(text):
    return int(text) if text.isdigit() else text


grading.LEVELS = 8
grading.RUBRIC.unit = 128
grading.RUBRIC.bonus = 0.125
os.environ["EXTRA_BONUS"] = "0.0625"

rows = [json.loads(line) for line in Path("rows.jsonl").read_text().splitlines()]
for row in rows:
    row |= {name: {"bytes": Path(row[name]).read_bytes()} for name in ("image", "mask")}
text, picture = datasets.Value("string"), datasets.Image()
features = datasets.Features(prompt=text, answer=text, image=picture, mask=picture)

keys = {key[2:]: value_of(word) for key, word in zip(sys.argv[1::2], sys.argv[2::2], strict=True)}
objects = {
    "data.path": datasets.Dataset.from_list(rows, features),
    "rl.reward": [functools.partial(colour, offset=10), Width(grading.RUBRIC), "grading:bonus"],
    "rl.advantage_function": lambda rewards: rewards - rewards.min(),
    "rl.loss_function": loss,
}
sys.exit(torchtitan_rl_ft.run("job.toml", keys | objects).exit_code)
