"""Summing gradients over groups does not copy all of them at once."""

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
