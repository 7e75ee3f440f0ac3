"""Exact scores of a run of the sorting task. Its answers are short enough to sum over them all."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from torchtitan_rl_ft.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.models.tiny import ALPHABET
from torchtitan_rl_ft.run_folder import RunFolder


@torch.no_grad()
def scores(run: Path, step: int) -> dict[str, float]:
    """The expected reward of three models, and the projection of the engine's update on the
    trainer's, all in percent. The run has saved `step`, and published it on disk in bfloat16."""
    folder, exported = RunFolder(run), run.with_name("trained")
    export_checkpoint(run, exported, step=step)
    (published,) = folder.weights.glob(f"step-{step}-*")
    paths = {"initial": folder.model, "trainer": exported, "engine": published}
    models = {
        name: AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
        for name, path in paths.items()
    }
    for weight in models["initial"].parameters():
        weight.copy_(weight.bfloat16())
    initial, trainer, engine = (
        torch.nn.utils.parameters_to_vector(model.parameters()) for model in models.values()
    )
    share = (engine - initial) @ (trainer - initial) / (trainer - initial).square().sum()
    found = {name: expected_reward(model) for name, model in models.items()}
    return {name: round(100 * x, 4) for name, x in (found | {"update": float(share)}).items()}


def expected_reward(model: Any) -> float:
    """Over all 100 prompts, at temperature 1 and with answers of two tokens."""
    prompts = [f"{n:02}>" for n in range(100)]
    rows = [[ALPHABET.index(t) for t in (*p, first)] for p in prompts for first in ALPHABET]
    tokens = torch.tensor(rows)
    first, second = model(tokens).logits[:, -2:].double().softmax(-1).unbind(1)
    chances = (first.gather(1, tokens[:, -1:]) * second).flatten()
    rewards = itertools.starmap(_reward, itertools.product(prompts, ALPHABET, ALPHABET))
    return float(chances @ chances.new_tensor(list(rewards))) / len(prompts)


def _reward(prompt: str, *tokens: str) -> float:
    """The share of right places. Special tokens leave no text."""
    text = [t for t in itertools.takewhile(lambda t: t != "<eos>", tokens) if len(t) == 1]
    return sum(a == b for a, b in zip(sorted(prompt[:2]), text, strict=False)) / 2
