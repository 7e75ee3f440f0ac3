"""Pack samples into micro-batches, storing shared prefixes once.

The micro-batch is the prefix tree of its samples in depth-first order. For the inputs `a b c`,
`a b d e` and `f g`:

    input      a b c d e f g
    position   0 1 2 2 3 0 1
    end        5 5 3 5 5 7 7     the index after the token's last descendant

Each token attends to its ancestors (models/platform/packed_attention.py), so its hidden state is
the same as in a micro-batch of its own.

Dimension key: S positions, A answer tokens, C label channels.

With 8 short answers per prompt, packing took a fifth of the time and memory of one padded row per
sample on a CPU, with the same gradient.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
import torch

from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.views import common_prefix
from torchtitan_rl_ft.models.images.tokens import find_images, rope_positions
from torchtitan_rl_ft.models.token_records.choices import ChoicesKind
from torchtitan_rl_ft.models.token_records.routes import ROUTES
from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch, token_labels
from torchtitan_rl_ft.trainer.losses.sample_routes import equally_routed, packed_routes


class Branch(NamedTuple):
    """A sample in a micro-batch. Its first `shared` inputs are those of the sample before it."""

    sample: int
    shared: int


def plan_micro_batches(
    batch: SealedBatch,
    samples: np.ndarray,
    capacity: int,
    most_answers: float = math.inf,
    *,
    ignore_routes: bool = False,
) -> list[list[Branch]]:
    """Fill micro-batches of at most `capacity` positions with `samples`, in the given order.

    Any order is correct; that of `journal.views.prefix_views` shares the most. Answer tokens need
    memory even where they share a position, so `most_answers` limits those of a micro-batch.

    If the batch has the engine's routes, samples share a prefix only as far as those agree. With
    `ignore_routes`, no routes are fetched, and the plan is only an estimate.
    """
    tokens, offsets = batch.arrays["tokens"], batch.arrays["sample_offsets"].tolist()
    compares_routes = batch.has_records(ROUTES) and not ignore_routes
    micro_batches: list[list[Branch]] = []
    previous, used, answers = tokens[:0], 0, 0
    for sample in samples.tolist():
        inputs = tokens[offsets[sample] : offsets[sample + 1]][:-1]
        shared = common_prefix(previous, inputs)
        if shared and compares_routes:
            shared = equally_routed(batch, micro_batches[-1][-1].sample, sample, shared)
        while 0 < shared < len(inputs) and max(inputs[shared - 1], inputs[shared]) < 0:
            shared -= 1  # different images may begin with the same ids
        own = np.count_nonzero(batch.arrays["loss_mask"][offsets[sample] : offsets[sample + 1]])
        if (
            not micro_batches
            or used + len(inputs) - shared > capacity
            or answers + own > most_answers
        ):
            micro_batches.append([])
            shared = used = answers = 0
        micro_batches[-1].append(Branch(sample, shared))
        previous, used, answers = inputs, used + len(inputs) - shared, answers + own
    return micro_batches


def pack(
    batch: SealedBatch, branches: list[Branch], length: int, choices: ChoicesKind | None = None
) -> MicroBatch:
    """One micro-batch of `plan_micro_batches`, padded to `length`. Without branches it is padding
    only, and adds nothing to the loss."""
    tokens, offsets = batch.arrays["tokens"], batch.arrays["sample_offsets"].tolist()
    index = np.arange(length)
    inputs, positions, path = (np.zeros(length, np.int64) for _ in range(3))
    ends = index + 1  # padding attends to itself
    predictors, targets, paths, used = [index[:0]], [index[:0]], [], 0
    for sample, shared in branches:
        start = offsets[sample]
        n = max(offsets[sample + 1] - start - 1, 0)
        new = slice(used, used + n - shared)
        inputs[new], positions[new] = tokens[start + shared : start + n], index[shared:n]
        path[shared:n] = index[new]
        ends[path[:n]] = used = new.stop
        paths.append(path[:n].copy())
        (answer,) = batch.arrays["loss_mask"][start + 1 : start + 1 + n].nonzero()
        predictors.append(path[answer])
        targets.append(start + 1 + answer)
    tokens_A, rope_3S = np.concatenate(targets), None
    images = find_images(inputs)
    if images:
        parts = [rope_positions(tokens[offsets[i] : offsets[i + 1]])[:, n:-1] for i, n in branches]
        rope_3S = torch.from_numpy(np.pad(np.hstack(parts), ((0, 0), (0, length - used))))
    return MicroBatch(
        input_BS=torch.from_numpy(inputs[None]),
        # [None] would give a stride of 0, for which compiled layers would be compiled again.
        positions_BS=torch.from_numpy(positions.reshape(1, -1)),
        ends_S=torch.from_numpy(ends),
        predictors_A=torch.from_numpy(np.concatenate(predictors)),
        labels_BAC=torch.from_numpy(token_labels(batch, tokens_A, choices)[None]),
        tokens_A=tokens_A,
        samples=np.array([b.sample for b in branches], np.int64),
        answer_lengths=[len(answer) for answer in targets[1:]],
        n_tokens=used,
        paths=paths,
        engine_routes_SW=packed_routes(batch, [b.sample for b in branches], paths, length),
        images=images,
        rope_3S=rope_3S,
    )


def round_up(n: int, multiple: int) -> int:
    return -(-n // multiple) * multiple
