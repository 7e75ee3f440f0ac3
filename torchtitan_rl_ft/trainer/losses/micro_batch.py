"""A micro-batch of packed samples (trainer/losses/packing.py), and its labels.

Dimension key: B = 1 micro-batch, S positions, A answer tokens, C label channels, D width.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch

from torchtitan_rl_ft.config.planning.trainer_options import GPU_CHUNK_TOKENS
from torchtitan_rl_ft.journal.records import TEACHER_LOGPROBS, SealedBatch
from torchtitan_rl_ft.models.images.tokens import ImageTokens
from torchtitan_rl_ft.models.token_records.choices import ChoicesKind
from torchtitan_rl_ft.models.token_records.rows import Records
from torchtitan_rl_ft.trainer.titan import IGNORE_INDEX

# Channels of the labels. Everything the loss needs travels in that one tensor, which TorchTitan
# cuts into chunks along with the logits. float32 holds token ids exactly up to 2**24.
CHANNELS = 10
TARGET, WEIGHT, ADVANTAGE, INFERENCE_LOGPROB, REFERENCE_LOGPROB, SAMPLE_LOG_RATIO = range(6)
OLD_LOGPROB = 6  # the trainer's own before the batch's first update; NaN in that update
# With truncated sampling, the log of the probability that the engine, and the trainer before the
# batch's first update, gave to the set of tokens that the engine could choose from.
INFERENCE_LOG_MASS, OLD_LOG_MASS = 7, 8
SAMPLE_ENGINE_LOG_RATIO = 9  # the sample's mean log-ratio to the engine, for the sample mask
# If the job needs each token's choices, their ids and then their probabilities follow (choices.py).


@dataclass(frozen=True)
class MicroBatch:
    """All tensors but the features are on the CPU."""

    input_BS: torch.Tensor
    positions_BS: torch.Tensor
    ends_S: torch.Tensor
    predictors_A: torch.Tensor
    """For each answer token, the index in the micro-batch of the hidden state that predicts it."""

    labels_BAC: torch.Tensor
    tokens_A: np.ndarray
    """For each answer token, its index in the batch's token arrays."""

    samples: np.ndarray
    answer_lengths: list[int]
    """The number of answer tokens of each sample. They follow each other in the labels."""

    n_tokens: int
    """Positions that are not padding."""

    paths: Sequence[np.ndarray] = ()
    """For each sample, the indices of its inputs in the micro-batch."""

    engine_routes_SW: np.ndarray | None = None
    """The experts that the engine chose at each position, or zeros where it chose none."""

    routes_TNK: torch.Tensor | None = None
    """Without those, the experts that this rank chose earlier (trainer/routing_replay.py)."""

    images: Sequence[tuple[int, ImageTokens]] = ()
    """Each with the index of its first token."""

    rope_3S: torch.Tensor | None = None
    """With images, the positions of M-RoPE. Masks still use `positions_BS`."""

    features_BSD: torch.Tensor | None = None
    """The images' embeddings, which `FrozenTower` adds on the model's device."""

    chunk_tokens: int = GPU_CHUNK_TOKENS
    """The limit on a chunk of the loss on a GPU."""

    def scatter(self, batch: SealedBatch, values: torch.Tensor, target: np.ndarray) -> None:
        """Write `values`, one per label, to the indices of their tokens in `target` [T, ...]."""
        values = values.reshape(-1, *target.shape[1:])
        target[self.tokens_A] = values[: len(self.tokens_A)].cpu().numpy()


def label_channels(choices: ChoicesKind | None) -> int:
    """The number of channels in the labels of a job that needs these `choices`."""
    return CHANNELS if choices is None else CHANNELS + 2 * choices.most


def token_labels(
    batch: SealedBatch, tokens: np.ndarray, choices: ChoicesKind | None = None
) -> np.ndarray:
    """Labels [len(tokens), C] of the batch's tokens with these indices."""
    a = batch.arrays
    mask = a["loss_mask"][tokens].astype(bool)
    samples = np.searchsorted(a["sample_offsets"], tokens, side="right") - 1
    # Non-finite log-probs carry weight 0 (sealing), and must not reach the arithmetic.
    logprobs = np.nan_to_num(a["logprobs"][tokens], nan=0.0, posinf=0.0, neginf=0.0)
    labels = np.zeros((len(tokens), label_channels(choices)), dtype=np.float32)
    labels[:, TARGET] = np.where(mask, a["tokens"][tokens], IGNORE_INDEX)
    labels[:, WEIGHT] = np.where(mask, a["weights"][tokens], 0.0)
    labels[:, ADVANTAGE] = a["advantages"][samples]
    labels[:, INFERENCE_LOGPROB] = np.where(mask, logprobs, 0.0)
    labels[:, OLD_LOGPROB] = np.nan
    if TEACHER_LOGPROBS in a:
        labels[:, REFERENCE_LOGPROB] = a[TEACHER_LOGPROBS][tokens]
    # If the batch was sealed without them, zeros make the loss use the whole vocabulary.
    if choices is not None and batch.has_records(choices.name) and len(tokens):
        _add_choices(labels, batch.records(choices.name, tokens), choices.most)
    return labels


def _add_choices(labels: np.ndarray, records: Records, width: int) -> None:
    """Write the tokens' choices into their labels. Raises ValueError if they are those of other
    tokens."""
    rows = records.dense(1 + width)
    sampled, listed = rows[:, 0], rows[:, 1:]
    trained = labels[:, WEIGHT] > 0
    if ((records.lengths < 2) | (sampled["id"] != labels[:, TARGET]))[trained].any():
        raise ValueError("the batch's records of choices do not belong to its tokens")
    labels[:, INFERENCE_LOG_MASS] = labels[:, INFERENCE_LOGPROB] - sampled["logprob"]
    ids, probabilities = np.split(labels[:, CHANNELS:], 2, axis=1)
    ids[:] = listed["id"]
    np.exp(
        listed["logprob"], probabilities, where=np.arange(1, 1 + width) < records.lengths[:, None]
    )
