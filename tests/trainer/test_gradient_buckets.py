"""Summing gradients over groups does not copy all of them at once."""

import pytest
import torch

from torchtitan_rl_ft.trainer.replica import gradients


def test_all_buckets_are_summed_with_few_in_flight(monkeypatch):
    monkeypatch.setattr(gradients, "BUCKET_BYTES", 64)
    shards = [torch.randn(n, 2) for n in range(12)]
    expected, in_flight = [2 * g for g in shards], [0]

    def all_reduce(flat):
        in_flight.append(in_flight[-1] + 1)
        return lambda: (flat.mul_(2), in_flight.append(in_flight[-1] - 1))

    gradients.sum_over_groups(shards, all_reduce)
    torch.testing.assert_close(shards, expected)
    assert max(in_flight) == gradients.BUCKETS_IN_FLIGHT and in_flight[-1] == 0


@pytest.mark.parametrize("small", [0, 2])
@pytest.mark.parametrize("lost", [False, True])
def test_large_gradients_are_summed_in_place_once_all_groups_answered(monkeypatch, small, lost):
    monkeypatch.setattr(gradients, "IN_PLACE_BYTES", 64)
    shards = [torch.randn(8, 4), *torch.randn(small, 3), torch.randn(8, 4).T]
    expected, sent = [(1 if lost else 2) * g for g in shards], []

    def all_reduce(flat):
        sent.append(flat.data_ptr())
        flat.mul_(2)
        return lambda: None

    assert gradients.sum_gradients(shards, all_reduce, lambda: lost and sent) is not lost
    torch.testing.assert_close(shards, expected)
    assert (shards[0].data_ptr() in sent) is not lost


@pytest.mark.parametrize("fails_after", [3, 100])
def test_the_next_large_sum_starts_before_the_last_one_is_awaited(monkeypatch, fails_after):
    monkeypatch.setattr(gradients, "IN_PLACE_BYTES", 64)
    monkeypatch.setattr(gradients, "BUCKET_BYTES", 64)
    shards, calls = [torch.ones(8, 4).T for _ in range(4)], []

    def all_reduce(flat):
        calls.append("(")
        return lambda: (flat.mul_(2), calls.append(")"))

    gradients.sum_gradients(shards, all_reduce, lambda: calls.count("(") >= fails_after)
    if fails_after == 3:
        assert "".join(calls) == "()(())"
    else:
        assert "".join(calls) == "()(()()())" and all(g.eq(2).all() for g in shards)
