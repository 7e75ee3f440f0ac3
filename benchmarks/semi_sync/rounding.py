"""Whether rounding the exchange to four bits harms learning, in seconds per seed.

    python -m benchmarks.semi_sync --part rounding [--seeds N ...] [--groups N]

One process trains the model and task of rl_ft_semi_sync.toml with its sizes and rates: a plain GRPO
loop on transformers, without SGLang or TorchTitan. Only the sum over groups is the trainer's code.
Each seed runs with an exact and a four-bit sum. Aim: four bits lose at most 0.02 of the reward
over all windows, and 0.1 of held-out reward. --quick runs 3 windows.
"""

from __future__ import annotations

import copy
import tempfile
from concurrent.futures import ThreadPoolExecutor
from statistics import fmean
from typing import Any

import torch
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters
from transformers import AutoModelForCausalLM

from benchmarks.report import Aim, finish, options

from threaded_groups import FakeGroup, Meeting
from torchtitan_rl_ft.models.tiny import ALPHABET, make_tiny_model
from torchtitan_rl_ft.rollout.tasks.sorting import is_held_out
from torchtitan_rl_ft.trainer.semi_sync.outer_sum import start_sum

WINDOWS, INNER_STEPS, PROMPTS, SAMPLES, LR = 25, 4, 32, 16, 2e-3


def prompts(held_out: bool) -> torch.Tensor:
    texts = [f"{a}{b}>" for a in range(10) for b in range(10) if is_held_out(a, b) == held_out]
    return torch.tensor([[ALPHABET.index(character) for character in text] for text in texts])


@torch.no_grad()
def answer(model: Any, tokens: torch.Tensor, greedy: bool) -> tuple[torch.Tensor, torch.Tensor]:
    """The prompts with two more tokens, and their rewards."""
    for _ in range(2):
        distinct, rows = tokens.unique(dim=0, return_inverse=True)
        odds = model(distinct).logits[rows, -1].softmax(-1)
        tokens = torch.cat([tokens, odds.argmax(-1, True) if greedy else odds.multinomial(1)], 1)
    return tokens, (tokens[:, 3:] == tokens[:, :2].sort().values).float().mean(1)


def summed(changes: list[torch.Tensor], bits: int | None) -> torch.Tensor:
    meeting = Meeting(len(changes))

    def one(rank: int) -> None:
        group: Any = FakeGroup(config=None)
        group.join(meeting, rank)
        start_sum(group, changes[rank], len(changes), bits=bits).wait()

    with ThreadPoolExecutor(len(changes)) as pool:
        list(pool.map(one, range(len(changes))))
    return changes[0]


def train(first: Any, seed: int, groups: int, windows: int, bits: int | None) -> dict[str, float]:
    torch.manual_seed(seed)
    models = [copy.deepcopy(first) for _ in range(groups)]
    adams = [torch.optim.AdamW(m.parameters(), LR, (0.9, 0.95), weight_decay=0.1) for m in models]
    base, pool = parameters_to_vector(first.parameters()).detach(), prompts(held_out=False)
    means, errors = [], []
    for window in range(windows):
        drawn = pool[torch.randperm(len(pool))[:PROMPTS]].repeat_interleave(SAMPLES, 0)
        tokens, rewards = answer(models[0], drawn, greedy=False)
        std, mean = torch.std_mean(rewards.view(-1, SAMPLES), 1, correction=0, keepdim=True)
        advantages = ((rewards.view(-1, SAMPLES) - mean) / (std + 1e-6)).view(-1, 1)
        lr = LR * min((window + 1) / 2, 1, 0.1 + 1.8 * (1 - window / windows))
        for i, part in enumerate(torch.arange(len(tokens)).tensor_split(groups * INNER_STEPS)):
            model, adam = models[i // INNER_STEPS], adams[i // INNER_STEPS]
            distinct, rows = tokens[part, :-1].unique(dim=0, return_inverse=True)
            every = model(distinct).logits[rows, 2:].log_softmax(-1)
            logprobs = every.gather(2, tokens[part, 3:, None])[..., 0]
            adam.zero_grad()
            (-advantages[part] * logprobs).mean().backward()
            clip_grad_norm_(model.parameters(), 1.0)
            adam.param_groups[0]["lr"] = lr
            adam.step()
        changes = [(parameters_to_vector(m.parameters()).detach() - base) / groups for m in models]
        exact, change = torch.stack(changes).sum(0), summed(changes, bits)
        base += change
        for model in models:
            vector_to_parameters(base.clone(), model.parameters())
        means.append(float(rewards.mean()))
        errors.append(float((change - exact).norm() / exact.norm()))
    return {
        "whole_run_reward": fmean(means),
        "train_reward": fmean(means[-5:]),
        "held_out_reward": float(answer(models[0], prompts(held_out=True), greedy=True)[1].mean()),
        "error": fmean(errors),
    }


def main() -> int:
    parser = options(__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--groups", type=int, choices=range(2, 9), default=2)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as temp:
        first = AutoModelForCausalLM.from_pretrained(make_tiny_model(f"{temp}/model", 1))
    windows = 3 if args.quick else WINDOWS
    runs = {
        name: [train(first, seed, args.groups, windows, bits) for seed in args.seeds]
        for name, bits in (("exact", None), ("four-bit", 4))
    }
    pairs = list(zip(*runs.values(), strict=True))
    aims = {
        f"{key}_lost": Aim.mean([exact[key] - rounded[key] for exact, rounded in pairs], limit)
        for key, limit in (("whole_run_reward", 0.02), ("held_out_reward", 0.1))
    }
    return finish("rounding", runs, aims, verify=args.verify, out=args.out)
