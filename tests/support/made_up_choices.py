"""Records of choices, made from logits as an engine and serving make them."""

import numpy as np
import torch
from batches_with_records import with_records

from torchtitan_rl_ft.models.platform.sglang_choices import ENTRY, thinned
from torchtitan_rl_ft.models.token_records.rows import Records


def allowed_by(probabilities, top_p=1.0, top_k=-1):
    """True for each token whose likelier ones are fewer than `top_k` and have at most `top_p`."""
    likelier = probabilities[..., None, :] > probabilities[..., :, None]
    allowed = (likelier * probabilities[..., None, :]).sum(-1) <= top_p + (top_p == 1)
    return allowed & (likelier.sum(-1) < top_k) if top_k > 0 else allowed


def records_of(kind, weights, tokens, offsets=0.5):
    """For `tokens` that were sampled in proportion to the rows of `weights`."""
    weights = weights.float()
    columns, drawn = thinned(weights, torch.as_tensor(offsets).float().expand(len(weights)))
    logprobs = (weights / weights.sum(1, keepdim=True)).log()
    entries = np.empty(columns.shape, ENTRY)
    entries["id"] = torch.where(drawn, -1 - columns, columns)
    entries["logprob"] = logprobs.gather(1, columns)
    meta = {
        "output_token_sampling_logprobs": logprobs[range(len(tokens)), tokens].tolist(),
        "output_sampling_mask_logprobs": [r[np.isfinite(r["logprob"])].tobytes() for r in entries],
    }
    return kind.parse(meta, list(map(int, tokens)))


def with_choices(batch, kind, weights, offsets=0.5):
    """`batch` with records. `weights` has a row for each token of its loss mask."""
    sampled = batch.arrays["loss_mask"].astype(bool)
    found = records_of(kind, weights, batch.arrays["tokens"][sampled].tolist(), offsets)
    lengths = np.zeros(batch.n_tokens, np.int32)
    lengths[sampled] = found.lengths
    every, ends = Records(lengths, found.values), batch.arrays["sample_offsets"].tolist()
    return with_records(
        batch, [{kind.name: every.between(a, b)} for a, b in zip(ends, ends[1:], strict=False)]
    )


def with_random_choices(batch, kind, vocabulary):
    """About half of the vocabulary, with the sampled token."""
    tokens = batch.arrays["tokens"][batch.arrays["loss_mask"].astype(bool)].tolist()
    weights = torch.randn(len(tokens), vocabulary, generator=torch.Generator().manual_seed(0))
    weights[range(len(tokens)), tokens] = 1
    return with_choices(batch, kind, weights.clamp(min=0))
