"""Engines in 16 bits get the whole of a LoRA update, however small it is."""

from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
from publishing_rank import Rank

from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.models.lora import Lora
from torchtitan_rl_ft.weights import dither
from torchtitan_rl_ft.weights.export.merging import Factors

SHAPE, NAME = (384, 1024), "proj.weight"
in_16_bits = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])


def adapted(size):
    """A base, and an adapter whose B has that root mean square."""
    torch.manual_seed(0)
    a, b = torch.empty(16, SHAPE[1]).uniform_(-0.02, 0.02), size * torch.randn(SHAPE[0], 16)
    factors = Factors(Lora(16, 32, {"proj": SHAPE}), {"proj.lora_A": a, "proj.lora_B": b})
    return 0.025 * torch.randn(SHAPE), factors


def served(base, factors, dtype):
    return factors.merge({NAME: base}, dtype)[NAME].to(dtype)


@in_16_bits
@pytest.mark.parametrize("size", [3e-5, 1e-4, 3e-4, 1e-3, 1e-1])
def test_the_whole_update_arrives(dtype, size):
    base, factors = adapted(size)
    base = base.to(dtype)
    exact, found = factors.merge({NAME: base})[NAME], served(base, factors, dtype).float()
    update = exact - base
    assert ((found - base) * update).sum() / update.square().sum() == pytest.approx(1, abs=0.03)
    torch.testing.assert_close(found, exact, rtol=torch.finfo(dtype).eps, atol=1e-7)


@in_16_bits
def test_a_zero_adapter_gives_the_base_even_if_that_needs_rounding(dtype):
    base, factors = adapted(0)
    assert torch.equal(served(base, factors, dtype), base.to(dtype))


def test_the_error_is_white_noise():
    """Noise of low rank would act like a second adapter."""
    first, second = (dither.thresholds(name, torch.empty(SHAPE)) / 2**16 - 0.5 for name in "ab")
    white = sum(n**0.5 for n in SHAPE) / 12**0.5
    assert torch.linalg.matrix_norm(first, 2) < 1.05 * white
    assert abs(12 * (first * second).mean()) < 0.01


@in_16_bits
def test_what_is_not_finite_stays_so(dtype):
    bits = torch.tensor([0x7FFFFFFF, -1, 0x7F800000, -0x800000], dtype=torch.int32)
    dither.round_in_place(values := bits.view(torch.float32), torch.full_like(bits, 0xFFFF), dtype)
    assert values[:2].isnan().all() and values[2:].isinf().all()


@pytest.mark.parametrize("transport", ["memory", "disk"])
def test_every_version_is_dithered_alike(tmp_path, transport):
    base, factors = adapted(1e-4)
    lora = SimpleNamespace(factors=lambda: factors)
    rank = Rank(tmp_path, transport=transport, trained="float32", lora=lora)
    rank.status, rank.weights = {"dtype": "bfloat16"}, {NAME: base}
    for step in (1, 2, 3):
        rank.publish(Version(step, "ab" * 16))
        path = rank.asked[-1][1].get("path")
        image = (tmp_path / path / "model.safetensors").read_bytes() if path else rank.image
        found = safetensors.torch.load(image)[NAME]
        assert torch.equal(found, served(base, factors, torch.bfloat16))
