"""Draws the pictures of this example into data/, beside this file."""

import json
import random
from pathlib import Path

from PIL import Image, ImageDraw

COLORS = ["red", "green", "blue", "yellow"]
QUESTION = "What color is the leftmost circle? Answer with one word."


def picture(leftmost: str, rng: random.Random) -> Image.Image:
    """A circle of each color, each in its own column."""
    others = rng.sample([color for color in COLORS if color != leftmost], 3)
    image = Image.new("RGB", (256, 256), "white")
    for column, color in enumerate([leftmost, *others]):
        ImageDraw.Draw(image).circle((32 + 64 * column, rng.randint(32, 224)), 26, color)
    return image


def write(folder: Path, split: str, count: int) -> None:
    """Each color is the answer equally often, so a constant answer scores 25 %."""
    (folder / split).mkdir(parents=True, exist_ok=True)
    rng = random.Random(split)
    with open(folder / f"{split}.jsonl", "w") as rows:
        for i in range(count):
            path, answer = f"{split}/{i}.png", COLORS[i % len(COLORS)]
            picture(answer, rng).save(folder / path)
            print(json.dumps({"image": path, "prompt": QUESTION, "answer": answer}), file=rows)


if __name__ == "__main__":
    data = Path(__file__).with_name("data")
    write(data, "train", 240)
    write(data, "test", 60)
    print(f"wrote {data}")
