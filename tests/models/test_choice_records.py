"""An engine thins the set that it sampled from, and serving reads the rows."""

import base64
import json

import numpy as np
import pytest
import torch

from torchtitan_rl_ft.models.platform.sglang_choices import DRAWS, ENTRY, LIKELIEST, WIDTH, thinned
from torchtitan_rl_ft.models.token_records.choices import LikeliestTokens, TruncatedSet
from torchtitan_rl_ft.serving.engines.streaming import decode_event


def weights_of(size, vocabulary=300):
    generator = torch.Generator().manual_seed(size)
    weights = torch.zeros(vocabulary)
    tokens = torch.randperm(vocabulary, generator=generator)[:size]
    weights[tokens] = torch.rand(size, generator=generator) + 0.01
    return weights


@pytest.mark.parametrize(("size", "vocabulary"), [(1, 300), (33, 300), (WIDTH, 300), (16, 16)])
def test_a_set_that_fits_is_listed_whole(size, vocabulary):
    weights = weights_of(size, vocabulary)
    (columns,), drawn = thinned(weights[None], torch.tensor([0.3]))
    assert not drawn.any()
    assert sorted(columns[:size].tolist()) == weights.nonzero()[:, 0].tolist()


@pytest.mark.parametrize("size", [WIDTH + 1, 200, 300])
def test_the_draws_from_a_larger_set_follow_the_weights_of_its_less_likely_tokens(size):
    weights, offsets = weights_of(size), torch.linspace(0, 1, 2001)  # 1 can come from rounding
    columns, drawn = thinned(weights.expand(len(offsets), -1), offsets)
    assert (drawn == (torch.arange(WIDTH) >= LIKELIEST)).all()
    likeliest = weights.topk(LIKELIEST).indices
    assert (columns[:, :LIKELIEST] == likeliest).all()
    others = weights.index_fill(0, likeliest, 0)
    counts = columns[drawn].bincount(minlength=len(weights)) / len(offsets)
    assert not counts[others == 0].any()
    torch.testing.assert_close(counts, DRAWS * others / others.sum(), rtol=0, atol=2e-3)


def parsed(kind, rows, logprobs=(-0.5, -0.25), ids=(7, 9), **meta):
    meta |= {"output_sampling_mask_logprobs": rows, "output_token_sampling_logprobs": logprobs}
    return kind.parse(decode_event(json.dumps({"meta_info": meta}).encode())["meta_info"], ids)


def as_text(pairs):
    return base64.b64encode(np.array(pairs, ENTRY).tobytes()).decode()


ROWS = [[(-0.5, 7), (-1.0, 3)], [(-0.25 - i, 9 + i) for i in range(40)]]


@pytest.mark.parametrize("rows", [ROWS, list(map(as_text, ROWS))], ids=["stock", "own"])
@pytest.mark.parametrize(("kind", "kept"), [(TruncatedSet(), 40), (LikeliestTokens(), 32)])
def test_a_row_is_the_sampled_token_and_then_its_choices(rows, kind, kept):
    records = parsed(kind, rows)
    assert records.lengths.tolist() == [3, 1 + kept]
    assert records.values.tolist() == [(-0.5, 7), *ROWS[0], (-0.25, 9), *ROWS[1][:kept]]


def test_an_abort_may_repeat_the_last_token():
    repeated = [*ROWS, ROWS[1]], [-0.5, -0.25, -0.25]
    found = parsed(TruncatedSet(), *repeated, finish_reason={"type": "abort"})
    assert found == parsed(TruncatedSet(), ROWS)
    with pytest.raises(ValueError, match="2 tokens have 3"):
        parsed(TruncatedSet(), *repeated, finish_reason={"type": "length"})


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"rows": ROWS[:1]}, "2 tokens have 1 sets"),
        ({"logprobs": [-0.5]}, "2 tokens have"),
        ({"rows": [[], ROWS[1]]}, "between 1 and 64"),
        ({"rows": [ROWS[0], ROWS[1] * 2]}, "between 1 and 64"),
        ({"rows": ["AAAA", ROWS[1]]}, "between 1 and 64"),
        ({"rows": [[(None, 7)], ROWS[1]]}, "not finite"),
        ({"logprobs": [None, -0.25]}, "not finite"),
    ],
)
def test_invalid_rows_are_refused(changes, error):
    with pytest.raises(ValueError, match=error):
        parsed(TruncatedSet(), **{"rows": ROWS} | changes)
