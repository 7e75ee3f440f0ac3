"""Trains the example's teacher and judge, which stand in for large pretrained models."""

import itertools
import shutil
from pathlib import Path

import torch
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM

from torchtitan_rl_ft.models.tiny import ALPHABET, TinySpec, make_tiny_model

FOLDER = Path("outputs/distillation_models")
WIDE = TinySpec(hidden_size=128, intermediate_size=256, head_dim=32)  # the student has 64
PAIRS = list(itertools.product("0123456789", repeat=2))


def train(name: str, answers: dict[str, str], steps: int) -> None:
    shutil.rmtree(FOLDER / name, ignore_errors=True)
    folder = make_tiny_model(FOLDER / name, seed=1, spec=WIDE)
    model = AutoModelForCausalLM.from_pretrained(folder)
    optimizer = torch.optim.Adam(model.parameters(), lr=2e-3)
    prompts, targets = (
        torch.tensor([list(map(ALPHABET.index, text)) for text in texts])
        for texts in (answers.keys(), answers.values())
    )
    for _ in range(steps):
        # A teacher must also know how to continue after its student's mistakes.
        begun = torch.randint_like(targets[:, :-1], len(ALPHABET))
        logits = model(torch.cat([prompts, begun], 1)).logits[:, -targets.shape[1] :]
        torch.nn.functional.cross_entropy(logits.mT, targets, label_smoothing=0.02).backward()
        optimizer.step()
        optimizer.zero_grad()
    save_file(model.state_dict(), folder / "model.safetensors", {"format": "pt"})
    (folder / "chat_template.jinja").write_text("{{ messages[-1].content }}>")
    print(f"{folder}: accuracy {(logits.argmax(-1) == targets).all(1).float().mean():.2f}")


if __name__ == "__main__":
    torch.manual_seed(0)
    FOLDER.mkdir(parents=True, exist_ok=True)
    train("teacher", {f"{a}{b}>": min(a, b) + max(a, b) for a, b in PAIRS}, steps=100)
    train("judge", {f"{a}{b}>": "1" if a <= b else "0" for a, b in PAIRS}, steps=60)
