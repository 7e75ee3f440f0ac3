"""The quantized sum over replica groups."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from threaded_groups import FakeGroup, Meeting, Trainer, assert_equal, together

from torchtitan_rl_ft.trainer.semi_sync import outer_sum
from torchtitan_rl_ft.trainer.semi_sync.outer_sum import BLOCK, LEVELS, decode, encode, start_sum


def quantized_sums(rows, bits):
    """What each group holds after it has contributed its row."""
    meeting, rows = Meeting(len(rows)), rows.clone()

    def one(rank):
        group = FakeGroup(config=None)
        group.join(meeting, rank)
        start_sum(group, rows[rank], len(rows), bits=bits).wait()

    with ThreadPoolExecutor(len(rows)) as pool:
        list(pool.map(one, range(len(rows))))
    return rows


@pytest.mark.parametrize("bits", [8, 4])
def test_each_block_is_rounded_to_half_a_step_of_its_own_scale(bits):
    torch.manual_seed(0)
    blocks = torch.randn(4, BLOCK) * torch.tensor([[0.0], [1e-30], [1.0], [1e30]])
    encoded = encode(blocks, bits)
    assert encoded.nbytes == 4 * (BLOCK * bits // 8 + 4)
    errors = (decode(encoded, bits) - blocks).abs().amax(dim=1)
    assert (errors <= 0.501 * blocks.abs().amax(dim=1) / LEVELS[bits]).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("groups", [2, 3, 5])
@pytest.mark.parametrize("size", [0, 1, 6 * BLOCK, 5001])
@pytest.mark.parametrize("bits", [8, 4])
def test_all_groups_get_the_same_bits_close_to_the_exact_sum(groups, size, dtype, bits):
    torch.manual_seed(0)
    rows = torch.randn(groups, size).to(dtype)
    sums, exact = quantized_sums(rows, bits), rows.float().sum(dim=0)
    assert all(torch.equal(row, sums[0]) for row in sums)
    error = 0.012 if bits == 8 else 0.135 if groups == 2 else 0.2  # a pair rounds only once
    assert (sums[0] - exact).norm() <= error * exact.norm()


def test_a_byte_holds_any_two_four_bit_values():
    levels = torch.arange(-7.0, 8.0)
    pairs = torch.cartesian_prod(levels, levels)
    blocks = pairs.repeat_interleave(BLOCK // 2, dim=1)
    blocks[:, 0] = 7
    assert torch.equal(decode(encode(blocks, 4), 4), blocks)


def test_a_pair_gets_the_same_sum_in_pieces(monkeypatch):
    rows = torch.randn(2, 5001)
    whole = quantized_sums(rows, 4)
    monkeypatch.setattr(outer_sum, "PIECE", 3 * BLOCK)
    assert torch.equal(quantized_sums(rows, 4), whole)


@pytest.mark.parametrize("bits", [8, 4])
def test_a_single_group_does_not_round(bits):
    rows = torch.randn(1, 100)
    assert torch.equal(quantized_sums(rows, bits), rows)


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
@pytest.mark.parametrize("groups", [2, 3])
@pytest.mark.parametrize("bits", [8, 4])
def test_quantization_does_not_hide_a_non_finite_value(value, groups, bits):
    rows = torch.ones(groups, 1000)
    rows[1, 7] = value
    assert not quantized_sums(rows, bits)[:, 7].isfinite().any()


@pytest.mark.parametrize(("groups", "bits", "limit"), [(3, 8, 0.02), (2, 4, 0.2), (3, 4, 0.25)])
def test_a_quantized_window_is_close_to_a_plain_one_and_equal_in_all_groups(groups, bits, limit):
    plain = [Trainer("diloco") for _ in range(groups)]
    quantized = [Trainer("diloco", should_quantize=True, quantize_bits=bits) for _ in range(groups)]
    base = plain[0].parameters()
    assert all(r.committed for r in together(*plain) + together(*quantized))
    for other in quantized[1:]:
        assert_equal(quantized[0].parameters(), other.parameters())
        assert_equal(quantized[0].outer.tensors(), other.outer.tensors())
    for name, exact in plain[0].parameters().items():
        error = (quantized[0].parameters()[name] - exact).norm()
        assert limit / 10 < error / (exact - base[name]).norm() < limit
