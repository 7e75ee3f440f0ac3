"""Clipping with the guards' norms gives the bits of PyTorch's own clipping."""

import math

import pytest
import torch

from torchtitan_rl_ft.trainer.guards.fingerprints import norms_of
from torchtitan_rl_ft.trainer.step.clipping import clip_with_norms


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("max_norm", [0.0, 1.0, math.inf])
@pytest.mark.parametrize("size", [0.0, 1e-4, 3.0, 1e30, math.nan])
def test_norm_and_gradients_equal_those_of_pytorch(dtype, max_norm, size):
    generator = torch.Generator().manual_seed(0)
    ours = [(size * torch.randn(n, 7, generator=generator)).to(dtype) for n in range(1, 40)]
    parameters = [torch.zeros_like(g) for g in ours]
    for parameter, gradient in zip(parameters, ours, strict=True):
        parameter.grad = gradient.clone()
    norm = float(torch.nn.utils.clip_grad_norm_(parameters, max_norm, foreach=True))
    found = clip_with_norms(ours, norms_of(ours), max_norm), ours
    expected = norm, [p.grad for p in parameters]
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)
