"""The proof that a step trained each sample of its batch exactly once.

Every rank fills a float64 vector, the vectors are summed over all ranks of all groups, and every
rank checks the sum. A wrong split, a group on another batch, step or history, or a group that
abstains makes the sum wrong for everyone, so all groups refuse the commit. The vector also carries
the loss and the metrics, so that all groups see the same numbers:

    | Slot | Stat | one count per sample | log-probs, for train dumps | the guards' table |
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import IntEnum

import numpy as np
import torch

from torchtitan_rl_ft.trainer.losses.policy_loss import Stat
from torchtitan_rl_ft.version import Version

HASH_BITS = 40  # 40-bit hashes of up to 8192 groups sum exactly in float64
NONCE_BITS = 32
OWNER = 1 << 20  # a group adds 1 + OWNER * its rank to the count of each sample that it trains


class Entry(IntEnum):
    GROUPS = 0  # 1 for each group that takes part
    ABSTAINED = 1  # 1 for each group that only joins the collective
    STEP = 2
    HISTORY_HASH = 3
    BATCH_HASH = 4
    NONCE = 5
    NONFINITE = 6  # 1 for each rank whose own loss or gradients are not finite
    LOSS = 7


HEAD = len(Entry) + len(Stat)


class CoverageError(Exception):
    """The summed vector does not prove the step."""


@dataclass(frozen=True)
class StepClaim:
    """The weights and the batch that a group trains on, and the size of its vector."""

    version: Version
    digest: str  # of the batch
    n_samples: int
    n_logprobs: int = 0
    table_shape: tuple[int, int] = (0, 0)
    span: range | None = None  # the samples of one update, if the batch has several

    @property
    def samples(self) -> np.ndarray:
        """Indices of the samples to train."""
        return np.array(self.span or range(self.n_samples), np.int64)


@dataclass(frozen=True)
class StepTotals:
    """What all groups read from the sum."""

    groups: int
    nonce: int
    nonfinite: int
    loss: float
    stats: np.ndarray  # [len(Stat)] sums over all trained tokens
    owners: np.ndarray  # [n_samples] quorum rank of the group that trained each sample
    logprobs: np.ndarray = field(default_factory=lambda: np.zeros(0))
    table: np.ndarray = field(default_factory=lambda: np.zeros((0, 0)))


def fill(
    claim: StepClaim,
    samples: np.ndarray,
    *,
    rank: int,
    nonce: int,
    leader: bool,
    nonfinite: bool,
    loss: float,
    stats: torch.Tensor | None,
    logprobs: np.ndarray | None = None,
    row: tuple[int, np.ndarray] | None = None,
) -> torch.Tensor:
    """This rank's vector.

    `rank` is the group's rank in the quorum. Only the group's `leader` fills the slots that count
    once per group. `row` is the index and the values of this rank's row of the table.
    """
    vector = np.zeros(HEAD + claim.n_samples + claim.n_logprobs + math.prod(claim.table_shape))
    if leader:
        write_claim(vector, claim)
        vector[Entry.NONCE] = nonce
    vector[Entry.NONFINITE] = float(nonfinite)
    vector[Entry.LOSS] = loss if np.isfinite(loss) else 0.0
    if stats is not None:
        numbers = stats.cpu().numpy()
        vector[len(Entry) : HEAD] = np.where(np.isfinite(numbers), numbers, 0.0)
    counts, all_logprobs, table = _sections(vector, claim)
    np.add.at(counts, samples, 1 + OWNER * rank)
    if logprobs is not None:
        all_logprobs[:] = logprobs
    if row is not None:
        index, values = row
        table[index] = values
    return torch.from_numpy(vector)


def abstain(size: int, *, leader: bool) -> torch.Tensor:
    """The vector of a group that may not train. It makes the check fail in every group."""
    vector = torch.zeros(size, dtype=torch.float64)
    vector[Entry.ABSTAINED] = float(leader)
    return vector


def check(total: torch.Tensor, claim: StepClaim, participants: int) -> StepTotals:
    """Raises CoverageError unless `participants` groups made the same claim and trained every
    sample of it exactly once, and no other."""
    vector = total.cpu().numpy().copy()
    require_same_claim(vector, claim, participants)
    counts_and_owners, logprobs, table = _sections(vector, claim)
    counts = counts_and_owners % OWNER
    expected_counts = np.bincount(claim.samples, minlength=len(counts))
    wrong = np.flatnonzero(counts != expected_counts)
    if len(wrong):
        raise CoverageError(
            f"{len(wrong)} of {len(counts)} samples not trained exactly once (first: sample "
            f"{wrong[0]}, {counts[wrong[0]]:g} times)"
        )
    return StepTotals(
        groups=participants,
        nonce=int(vector[Entry.NONCE]),
        nonfinite=int(vector[Entry.NONFINITE]),
        loss=float(vector[Entry.LOSS]),
        stats=vector[len(Entry) : HEAD],
        owners=counts_and_owners.astype(np.int64) // OWNER,
        logprobs=logprobs,
        table=table,
    )


def write_claim(vector: np.ndarray, claim: StepClaim) -> None:
    vector[Entry.GROUPS] = 1
    vector[Entry.STEP] = claim.version.step
    vector[Entry.HISTORY_HASH] = _short_hash(claim.version.history_id)
    vector[Entry.BATCH_HASH] = _short_hash(claim.digest)


def require_same_claim(total: np.ndarray, claim: StepClaim, participants: int) -> None:
    """Raises CoverageError unless `total` is the sum of `participants` copies of this claim."""
    if total[Entry.ABSTAINED]:
        raise CoverageError(f"{int(total[Entry.ABSTAINED])} group(s) abstained")
    if total[Entry.GROUPS] != participants:
        raise CoverageError(f"{total[Entry.GROUPS]:g} of {participants} groups took part")
    own = np.zeros(len(Entry))
    write_claim(own, claim)
    names = {Entry.STEP: "step", Entry.HISTORY_HASH: "history", Entry.BATCH_HASH: "batch"}
    for slot, name in names.items():
        if total[slot] != participants * own[slot]:
            raise CoverageError(f"groups disagree on the {name}")


def _sections(vector: np.ndarray, claim: StepClaim) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Views of the sample counts, the log-probs and the table."""
    ends = [claim.n_samples, claim.n_samples + claim.n_logprobs]
    counts, logprobs, table = np.split(vector[HEAD:], ends)
    return counts, logprobs, table.reshape(claim.table_shape)


def _short_hash(text: str) -> int:
    """The first HASH_BITS of a batch digest or a history id."""
    try:
        raw = bytes.fromhex(text)
    except ValueError:  # the history id of the initial weights is a word
        raw = text.encode()
    return int.from_bytes(raw[: HASH_BITS // 8], "little")
