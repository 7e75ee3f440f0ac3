"""Make SGLang report the distribution of each sampled token in at most 64 entries.

With `return_sampling_mask`, SGLang reports every token that it could have sampled, as JSON numbers.
It aborts a request when that set outgrows a limit, which under `top_p` any flat distribution does,
and it refuses a request that truncates nothing.

Here a larger set is *thinned* to its 32 most likely tokens and 32 random draws from the others. The
draws give the trainer an unbiased estimate of any sum over the set (trainer/losses/choices.py).
models/token_records/choices.py reads the rows.

An engine's own interpreter may import this file by path, so it needs nothing else of this package.
"""

from __future__ import annotations

import base64
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np

if __package__:
    from torchtitan_rl_ft.models.platform.patching import patch
else:  # run by path, by an interpreter that may lack this package
    from patching import patch  # type: ignore[import-not-found]

if TYPE_CHECKING:
    import torch

LIKELIEST, DRAWS = 32, 32
WIDTH = LIKELIEST + DRAWS

ENTRY = np.dtype([("logprob", "<f4"), ("id", "<i4")])
"""One entry of a row, with the fields in the order of SGLang's pairs. The id of a draw is stored as
`-1 - id`."""


def report_choices() -> None:
    """Patch the sampler and the server. Requests without `return_sampling_mask` are unaffected."""
    _thin_large_sets()
    _send_rows_as_bytes()


def thinned(weights: torch.Tensor, offsets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Choose the columns that represent each row of `weights`, without waiting for the device.

    Args:
        weights: [rows, vocabulary], proportional to the probabilities, and 0 outside the set.
        offsets: [rows], uniform in [0, 1), and independent of the sampled tokens.

    Returns:
        The columns, [rows, at most WIDTH], and whether each is a draw. A set of up to WIDTH tokens
        is listed whole, and followed by columns of weight 0.
    """
    import torch

    largest = weights.topk(min(WIDTH + 1, weights.shape[1]))
    columns = largest.indices[:, :WIDTH]
    if weights.shape[1] <= WIDTH:
        return columns, torch.zeros_like(columns, dtype=torch.bool)
    places = torch.arange(WIDTH, device=weights.device)
    drawn = (largest.values[:, WIDTH:] > 0) & (places >= LIKELIEST)
    # Systematic sampling: evenly spaced points on the cumulative weights of the other tokens.
    others = weights.scatter(1, columns[:, :LIKELIEST], 0.0)
    cumulative = others.cumsum(1)
    points = (places - LIKELIEST + offsets[:, None]) / DRAWS * cumulative[:, -1:]
    draws = torch.searchsorted(cumulative, points, right=True).clamp(max=weights.shape[1] - 1)
    # Rounding can put a point on a column without weight.
    draws = torch.where(others.gather(1, draws) > 0, draws, columns[:, LIKELIEST, None])
    return torch.where(drawn, draws, columns), drawn


def _thin_large_sets() -> None:
    import torch
    from sglang.srt.layers import sampler
    from sglang.srt.sampling import sampling_mask_validation

    sample, build = sampler.Sampler._sample_from_probs, sampler.Sampler._build_sampling_mask_output
    status = sampler.SamplingMaskStatus

    def sample_with_offsets(self: Any, probs: Any, info: Any, positions: Any, *rest: Any) -> Any:
        rows, seeds = info.sampling_mask_batch_indices, info.sampling_seeds
        if rows is not None:
            self.has_nan = probs[rows, 0].isnan()  # the softmax spreads a NaN over its whole row
        if rows is not None and seeds is None:
            self.draw_offsets = torch.rand(len(rows), device=probs.device)
        elif rows is not None:
            # The columns of the vocabulary give the noise that picks the token, so take the next.
            column = torch.full((1,), probs.shape[1], device=probs.device)
            words = sampler.murmur_hash32(seeds.to(torch.uint64), positions, column)
            self.draw_offsets = (words.to(torch.float64)[rows, 0] / 2**32).float()
        return sample(self, probs, info, positions, *rest)

    def build_thinned(self: Any, tokens: Any, capture: Any, listed_rows: Any) -> Any:
        output = build(self, tokens, capture, None)  # only the sampled tokens' log-probs
        if listed_rows is None:
            return output
        weights = capture.weights.float()
        columns, drawn = thinned(weights, self.draw_offsets)
        chosen = weights.gather(1, columns)
        ids = columns if capture.token_ids is None else capture.token_ids.gather(1, columns)
        output.token_ids = torch.where(drawn, -1 - ids, ids).int()
        output.lengths = (chosen > 0).sum(1, dtype=torch.int32)
        output.support_logprobs = (chosen / weights.sum(1, keepdim=True)).log()[listed_rows]
        # An abort would hide a NaN log-prob, by which serving recognizes a faulty engine.
        output.statuses.masked_fill_((output.statuses == status.OVERFLOW) | self.has_nan, status.OK)
        return output

    patch(sampler.Sampler, "_sample_from_probs", sample_with_offsets)
    patch(sampler.Sampler, "_build_sampling_mask_output", build_thinned)
    patch(sampling_mask_validation, "_validate_support_bound", lambda *_: None)


def _send_rows_as_bytes() -> None:
    """Send each token's row as one base64 string. SGLang still sees one item for each token, which
    is how it cuts and joins the messages of a stream."""
    from sglang.srt.managers import tokenizer_manager

    add = tokenizer_manager._add_sampling_output_to_meta_info

    def add_as_bytes(meta_info: Any, state: Any, chunk: Any, **options: Any) -> None:
        request = state.obj
        as_lists = request.return_sampling_mask and not request.return_flat_raw_sampling_mask
        if chunk is not None and as_lists:
            entries = np.empty(len(chunk.token_ids), ENTRY)
            entries["logprob"], entries["id"] = chunk.support_logprobs, chunk.token_ids
            data, ends = entries.tobytes(), (chunk.lengths.cumsum() * ENTRY.itemsize).tolist()
            rows = [base64.b64encode(data[a:b]).decode() for a, b in pairwise([0, *ends])]
            state.output_sampling_mask_logprobs.extend(rows)
            state.output_token_sampling_logprobs.extend(chunk.selected_logprobs.tolist())
            chunk = None
        add(meta_info, state, chunk, **options)

    patch(tokenizer_manager, "_add_sampling_output_to_meta_info", add_as_bytes)
