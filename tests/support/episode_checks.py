"""Checks that a batch holds the tokens of its episodes."""

from itertools import pairwise

from episode_hosts import CALLS

ONCE = {(turn, 1): 3 for turn in range(1, CALLS + 1)}


def rows(batch, name="tokens"):
    return [batch.arrays[name][a:b].tolist() for a, b in pairwise(batch.arrays["sample_offsets"])]


def assert_trains_what_the_model_saw(batch, model):
    for tokens, mask in zip(rows(batch), rows(batch, "loss_mask"), strict=True):
        expected = [0] * len(tokens)
        for seen, reply in model.seen:
            if tokens[: len(seen) + len(reply)] == seen + reply:
                expected[len(seen) : len(seen) + len(reply)] = [1] * len(reply)
        assert mask == expected and mask[-1] == 1
    assert batch.arrays["loss_mask"].sum() == model.generated
