"""The quantized sum over replica groups."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from threaded_groups import FakeGroup, Meeting, Trainer, assert_equal, together

from torchtitan_rl_ft.trainer.semi_sync.outer_sum import BLOCK, LEVELS, decode, encode, start_sum


def quantized_sums(rows):
    """What each group holds after it has contributed its row."""
    meeting, rows = Meeting(len(rows)), rows.clone()

    def one(rank):
        group = FakeGroup(config=None)
        group.join(meeting, rank)
        start_sum(group, rows[rank], len(rows), quantize=True).wait()

    with ThreadPoolExecutor(len(rows)) as pool:
        list(pool.map(one, range(len(rows))))
    return rows


def test_each_block_is_rounded_to_half_a_step_of_its_own_scale():
    torch.manual_seed(0)
    blocks = torch.randn(4, BLOCK) * torch.tensor([[0.0], [1e-30], [1.0], [1e30]])
    encoded = encode(blocks)
    assert encoded.nbytes == 4 * (BLOCK + 4)
    errors = (decode(encoded) - blocks).abs().amax(dim=1)
    assert (errors <= 0.501 * blocks.abs().amax(dim=1) / LEVELS).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("groups", [2, 3, 5])
@pytest.mark.parametrize("size", [0, 1, 6 * BLOCK, 5001])
def test_all_groups_get_the_same_bits_close_to_the_exact_sum(groups, size, dtype):
    torch.manual_seed(0)
    rows = torch.randn(groups, size).to(dtype)
    sums, exact = quantized_sums(rows), rows.float().sum(dim=0)
    assert all(torch.equal(row, sums[0]) for row in sums)
    assert (sums[0] - exact).norm() <= 0.012 * exact.norm()


def test_a_single_group_does_not_round():
    rows = torch.randn(1, 100)
    assert torch.equal(quantized_sums(rows), rows)


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_quantization_does_not_hide_a_non_finite_value(value):
    rows = torch.ones(2, 1000)
    rows[1, 7] = value
    assert not quantized_sums(rows)[:, 7].isfinite().any()


def test_a_quantized_window_is_close_to_a_plain_one_and_equal_in_all_groups():
    plain = [Trainer("diloco") for _ in range(3)]
    quantized = [Trainer("diloco", should_quantize=True) for _ in range(3)]
    base = plain[0].parameters()
    assert all(r.committed for r in together(*plain) + together(*quantized))
    for other in quantized[1:]:
        assert_equal(quantized[0].parameters(), other.parameters())
        assert_equal(quantized[0].outer.tensors(), other.outer.tensors())
    for name, exact in plain[0].parameters().items():
        error = (quantized[0].parameters()[name] - exact).norm()
        assert 0 < error < 0.02 * (exact - base[name]).norm()
