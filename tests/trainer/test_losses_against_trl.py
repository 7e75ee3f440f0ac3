"""Losses and gradients of micro-batches, against those that TRL's GRPOTrainer computed on the same
tensors (support/record_trl.py)."""

import json

import numpy as np
import pytest
import torch
from packed_batches import model_in
from record_trl import CASES, DRIFTS, OUTPUTS, TEMPERATURE, VOCAB, engine_input
from sealed_batches import sealed

from torchtitan_rl_ft.rollout.sealing import loss_weights
from torchtitan_rl_ft.trainer.losses.micro_batch import OLD_LOGPROB, REFERENCE_LOGPROB
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_micro_batches
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss, Stat

TRL = json.loads(OUTPUTS.read_text())
LENGTHS = np.sum(TRL["response"], axis=1)

GSPO = {"kind": "gspo", "clip_ratio_low": 3e-4, "clip_ratio_high": 4e-4}
OURS = {
    "grpo": ("sample", {}),
    "dapo": ("token", {"clip_ratio_high": 0.28, "ratio_cap": 10.0}),
    "entropy": ("token", {"clip_ratio_high": 0.28, "ratio_cap": 10.0, "entropy_coef": 0.3}),
    "gspo": ("sample", GSPO),
    "gspo_by_token": ("token", GSPO),
    "gspo_wide_with_kl": ("sample", {"kind": "gspo", "ratio_cap": 3.0, "kl_coef": 0.1}),
    "cispo": ("token", {"kind": "cispo", "clip_ratio_low": 1.0, "clip_ratio_high": 4.0}),
    "dr_grpo": (CASES["dr_grpo"]["max_completion_length"], {"kl_coef": 0.1}),
}
"""For each of TRL's cases: rl.loss_norm or its constant, and the other keys."""


class Bigram(torch.nn.Module):
    _skip_lm_head = False

    def __init__(self, config):
        super().__init__()
        self.config, self.lm_head = config, torch.nn.Linear(VOCAB, VOCAB, bias=False)
        self.lm_head.weight.data = torch.tensor(TRL["table"]).T.clone()
        self.embedding = torch.nn.Embedding.from_pretrained(torch.eye(VOCAB), freeze=False)

    def forward(self, input_BS, **_):
        return self.embedding(input_BS)


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    return model_in(tmp_path_factory.mktemp("model")).config


def by_token(name):
    """In the layout of a batch's token arrays, with 0 for the prompts."""
    return np.concatenate([[0, *row[:n]] for row, n in zip(TRL[name], LENGTHS, strict=True)])


def batch_of(loss_norm, masked_by):
    columns = zip(TRL["ids"], TRL["advantages"], TRL["behaviour"], LENGTHS, strict=True)
    trained, sample_of = by_token("trained"), np.repeat(np.arange(len(LENGTHS)), LENGTHS + 1)
    batch = sealed(
        [(ids[:1], ids[1 : n + 1], advantage, mu[:n]) for ids, advantage, mu, n in columns],
        loss_weights(trained > 0, sample_of, loss_norm),
    )
    if masked_by == "loss_mask":
        batch.arrays["loss_mask"][:] = trained
    return batch


def run(model, loss, batch, *, shares=1, capacity=99, chunk_tokens=0):
    total, reference = 0.0, torch.tensor(by_token("reference")).float()
    old = torch.tensor(by_token("behaviour")).float()
    for share in range(shares):
        for plan in [
            *plan_micro_batches(batch, np.arange(share, batch.n_samples, shares), capacity),
            [],
        ]:
            row = pack(batch, plan, capacity)
            row.labels_BAC[0, :, REFERENCE_LOGPROB] = reference[row.tokens_A]
            row.labels_BAC[0, :, OLD_LOGPROB] = old[row.tokens_A]
            value = packed_loss(model, loss, row, row.labels_BAC, chunk_tokens)
            value.backward()
            total += value.item()
    return total


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("masked_by", ["loss_mask", "weights"])
def test_any_split_gives_the_loss_and_gradient_of_trl(config, case, masked_by):
    loss_norm, keys = OURS[case.removesuffix("_decoupled")]
    batch, gradient = batch_of(loss_norm, masked_by), torch.tensor(TRL[case]["gradient"])
    if decoupled := case not in OURS:
        batch.arrays["logprobs"][:] = by_token(engine_input(CASES[case]))
    loss = PolicyLoss.Config(temperature=TEMPERATURE, decoupled=decoupled, **keys).build()
    splits = {}, {"chunk_tokens": 2}, {"chunk_tokens": 5, "shares": 3, "capacity": 16}
    for split in splits:
        model = Bigram(config)
        assert run(model, loss, batch, **split) == pytest.approx(TRL[case]["loss"], rel=1e-5)
        assert (model.lm_head.weight.grad.T - gradient).norm() < 1e-5 * gradient.norm()


def test_gspo_counts_each_trained_token_once_with_the_ratio_of_its_sample(config):
    loss = PolicyLoss.Config(temperature=TEMPERATURE, **GSPO).build()
    run(Bigram(config), loss, batch_of("sample", "weights"), chunk_tokens=4)
    stats, tokens, ratios = loss.take_stats(), np.sum(TRL["trained"], axis=1), np.exp(DRIFTS)
    assert stats[Stat.TOKENS] == tokens.sum()
    assert stats[Stat.CLIPPED] == tokens[(ratios < 1 - 3e-4) | (ratios > 1 + 4e-4)].sum()
    assert stats[Stat.RATIO].item() == pytest.approx(tokens @ ratios.clip(max=2), rel=1e-5)


def test_cispo_raises_a_small_weight_to_the_lower_clip(config):
    """TRL has no lower bound. A ratio of almost 0 must weigh 0.8 times as much as one of 1."""
    gradients = []
    on_policy = (torch.tensor(TRL["table"])[1]).log_softmax(-1)[2].item()
    for behaviour in (on_policy, on_policy + 9):
        model, batch = Bigram(config), sealed([([1], [2], 1.0, [behaviour])])
        run(model, PolicyLoss.Config(kind="cispo").build(), batch)
        gradients.append(model.lm_head.weight.grad)
    assert gradients[0].any()
    torch.testing.assert_close(gradients[1], 0.8 * gradients[0])
