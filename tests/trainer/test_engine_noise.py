"""No loss of a new job drops a token because the engine's log-prob differs from the trainer's."""

import pytest
import torch

from torchtitan_rl_ft import config_registry
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.trainer.losses import micro_batch
from torchtitan_rl_ft.trainer.losses.objectives import OBJECTIVES, grpo
from torchtitan_rl_ft.trainer.losses.packed_loss import _fill_sample_ratios

NARROW = "--rl.clip_ratio_low=3e-4", "--rl.clip_ratio_high=4e-4"
LOSSES = [f"--rl.loss={name}" for name in OBJECTIVES] + [
    f"--rl.loss_function={grpo.__module__}:grpo"
]


@pytest.mark.parametrize("loss_key", LOSSES)
def test_one_update_is_the_policy_gradient_with_importance_weights(tmp_path, loss_key):
    torch.manual_seed(0)
    logits, labels = (
        torch.randn(1, 64, 5, requires_grad=True),
        torch.zeros(1, 64, micro_batch.CHANNELS),
    )
    own, noise = logits.log_softmax(-1)[0, :, 0], 0.03 * torch.randn(64).sign()
    advantages = torch.randn(16).repeat_interleave(4)
    labels[..., micro_batch.WEIGHT], labels[..., micro_batch.ADVANTAGE] = 1, advantages
    labels[..., micro_batch.INFERENCE_LOGPROB], labels[..., micro_batch.OLD_LOGPROB] = (
        own.detach() - noise,
        torch.nan,
    )
    make_tiny_model(tmp_path / "model", 0)

    def gradient(*keys):
        job = resolve([f"--job.dump_folder={tmp_path}", loss_key, *NARROW, *keys])
        loss = config_registry.finished(config_registry.base(), job).loss.build()
        recorded = torch.stack([own.detach(), torch.zeros(64)], -1)
        _fill_sample_ratios(loss, recorded, labels[0], [4] * 16)
        return torch.autograd.grad(loss(logits, labels)[0], logits)[0]

    (expected,) = torch.autograd.grad(-(noise.exp() * advantages * own).sum(), logits)
    torch.testing.assert_close(gradient(), expected)
    torch.testing.assert_close(gradient("--rl.mode=async", "--rl.max_policy_age=2"), expected)
    unclipped = gradient("--rl.clip_against=engine").allclose(expected, atol=1e-5)
    assert unclipped == loss_key.endswith("tis")
