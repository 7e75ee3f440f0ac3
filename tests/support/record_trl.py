"""Records what TRL computes on seeded tensors, for the tests that compare recipes with it.

TRL is no dependency. To regenerate trl_outputs.json:

    pip install --no-deps --target /tmp/trl trl==1.20.0 accelerate
    PYTHONPATH=/tmp/trl python tests/support/record_trl.py

The policy is a bigram model: row i of `table` holds the logits that follow token i.
"""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch

OUTPUTS = Path(__file__).with_name("trl_outputs.json")
VOCAB, TEMPERATURE = 6, 0.7
LENGTHS = [9, 1, 5, 12, 3, 7, 4, 8, 6, 2]
MASKED = [0, 0, 2, 5, 0, 1, 0, 0, 3, 0]  # leading tokens of each response that are not trained
ADVANTAGES = [1.2, -0.7, 0.4, -1.5, 0.9, -0.3, 0.0, 0.8, -1.1, 0.6]
# Each sample's mean log-ratio: inside and on both sides of each clip range, and above the cap.
DRIFTS = [1e-4, -2e-4, 6e-4, -9e-4, -0.4, 0.9, 0.1, 0.3, 0.12, -0.1]

_GSPO = {"importance_sampling_level": "sequence", "epsilon": 3e-4, "epsilon_high": 4e-4}
CASES: dict[str, dict[str, Any]] = {
    "grpo": {"loss_type": "grpo", "delta": 2.0},
    "dapo": {"loss_type": "dapo", "epsilon_high": 0.28, "delta": 10.0},
    "gspo": {"loss_type": "grpo", "delta": 2.0, **_GSPO},
    "gspo_by_token": {"loss_type": "dapo", "delta": 2.0, **_GSPO},
    "gspo_wide_with_kl": {
        "loss_type": "grpo",
        "importance_sampling_level": "sequence",
        "delta": 3.0,
        "beta": 0.1,
        "use_bias_correction_kl": False,
    },
    "cispo": {"loss_type": "cispo", "epsilon_high": 5.0},
    "dr_grpo": {
        "loss_type": "dr_grpo",
        "max_completion_length": 20,
        "delta": 2.0,
        "beta": 0.1,
        "use_bias_correction_kl": False,
    },
}
"""Arguments of GRPOConfig."""

CASES["entropy"] = CASES["dapo"] | {"entropy_coef": 0.3}
# A later update of a batch: "behaviour" holds the trainer's old log-probs.
for _name in ("grpo", "dapo", "gspo", "gspo_wide_with_kl", "cispo"):
    CASES[f"{_name}_decoupled"] = CASES[_name] | {
        "use_vllm": True,
        "vllm_importance_sampling_mode": "token_truncate",
        "vllm_importance_sampling_clip_max": CASES[_name].get("delta", 2.0),
    }


def engine_input(arguments: dict[str, Any]) -> str:
    """Under GSPO, TRL's gradient has the mean of a sample's engine weights where ours has each
    token's own. They agree if those weights are equal."""
    return "even_engine" if "importance_sampling_level" in arguments else "engine"


def logprobs_of(table: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
    """Of each token but the first."""
    return (table / TEMPERATURE).log_softmax(-1)[ids[:, :-1], ids[:, 1:]]


def make_inputs() -> dict[str, torch.Tensor]:
    """Each sample has a prompt of one token, and a response that is padded on the right."""
    torch.manual_seed(0)
    table = torch.randn(VOCAB, VOCAB).round(decimals=2)
    ids = torch.randint(VOCAB, (len(LENGTHS), 1 + max(LENGTHS)))
    position = torch.arange(max(LENGTHS))
    response = position < torch.tensor(LENGTHS)[:, None]
    trained = response & (position >= torch.tensor(MASKED)[:, None])
    noise = torch.randn(trained.shape) * trained
    noise -= noise.sum(1, keepdim=True) / trained.sum(1, keepdim=True)
    logprobs = logprobs_of(table, ids)
    behaviour = logprobs - torch.where(trained, noise + torch.tensor(DRIFTS)[:, None], 3.0)
    return {
        "table": table,
        "ids": ids,
        "response": response.long(),
        "trained": trained.long(),
        "advantages": torch.tensor(ADVANTAGES),
        "behaviour": behaviour,
        "reference": logprobs + 0.3 * torch.randn(trained.shape),
        "engine": behaviour + torch.randn(trained.shape),
        "even_engine": behaviour + torch.randn(len(LENGTHS), 1),
    }


def trl_loss(inputs: dict[str, torch.Tensor], arguments: dict[str, Any]) -> dict[str, Any]:
    """Run GRPOTrainer's loss, on a trainer that has only the attributes that the loss reads."""
    from accelerate import Accelerator
    from trl import GRPOConfig, GRPOTrainer

    args = GRPOConfig(use_cpu=True, bf16=False, **arguments)
    table, ids = inputs["table"].clone().requires_grad_(), inputs["ids"]
    logprobs = logprobs_of(table, ids)
    entropies = torch.distributions.Categorical(logits=table / TEMPERATURE).entropy()[ids[:, :-1]]
    trainer = object.__new__(GRPOTrainer)
    vars(trainer).update(
        vars(args),
        args=args,
        epsilon_low=args.epsilon,
        epsilon_high=args.epsilon_high or args.epsilon,
        accelerator=Accelerator(cpu=True),
        model=SimpleNamespace(training=True),
        current_gradient_accumulation_steps=1,
        aux_loss_enabled=False,
        _entropy_bonus_enabled=args.entropy_coef > 0,
        _metrics={"train": defaultdict(list)},
        _get_per_token_logps_and_entropies=lambda *_, **__: (logprobs, entropies, None),
    )
    batch = {
        "prompt_ids": ids[:, :1],
        "prompt_mask": torch.ones_like(ids[:, :1]),
        "completion_ids": ids[:, 1:],
        "completion_mask": inputs["response"],
        "tool_mask": inputs["trained"],
        "advantages": inputs["advantages"],
        "old_per_token_logps": inputs["behaviour"],
        "sampling_per_token_logps": inputs[engine_input(arguments)],
        "ref_per_token_logps": inputs["reference"],
        "num_items_in_batch": inputs["trained"].sum(),
    }
    loss = trainer._compute_loss(trainer.model, batch)
    loss.backward()
    return {"loss": loss.item(), "gradient": table.grad.tolist()}


def trl_overlong(max_tokens: int, buffer_tokens: int) -> dict[str, Any]:
    """The penalties of the lengths 0 to max_tokens + 1."""
    from trl.rewards import get_soft_overlong_punishment

    responses = [[0] * length for length in range(max_tokens + 2)]
    penalties = get_soft_overlong_punishment(max_tokens, buffer_tokens)(responses)
    return {"max_tokens": max_tokens, "buffer_tokens": buffer_tokens, "penalties": penalties}


def main() -> None:
    import trl

    inputs = make_inputs()
    record = {
        "trl": trl.__version__,
        **{name: tensor.tolist() for name, tensor in inputs.items()},
        **{name: trl_loss(inputs, arguments) for name, arguments in CASES.items()},
        "overlong": [trl_overlong(12, buffer_tokens) for buffer_tokens in (1, 5, 12)],
    }
    lines = (f"{json.dumps(name)}: {json.dumps(value)}" for name, value in record.items())
    OUTPUTS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
