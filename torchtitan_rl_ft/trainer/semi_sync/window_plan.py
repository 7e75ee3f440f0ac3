"""Pure functions that assign the samples of a window to the groups.

At the start of every attempt the groups all-reduce their *status*: each group's claim, and the
samples that it has trained since the last commit. All compute the same plan from the sum, so every
sample is trained once, however many groups were lost before.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch

from torchtitan_rl_ft.journal.views import assignment
from torchtitan_rl_ft.trainer.step import coverage
from torchtitan_rl_ft.trainer.step.coverage import StepClaim

RETRIES = coverage.Entry.BATCH_HASH + 1
HEAD = RETRIES + 1
"""A status vector has the claim's slots, the number of groups that have already started this
window, non-finite flags [P], and a mark for each sample [P, N]."""

DONE, DOUBTED = 1, 2

UNEVEN = 1.15
"""How far a run of samples may exceed the mean number of tokens."""

Doubts = tuple[tuple[int, np.ndarray], ...]
"""Groups that left out an implausible inner step, each with its samples (inner_screen.py)."""


@dataclass(frozen=True)
class WindowStatus:
    """What all groups know after the sum; P groups by quorum rank, N samples."""

    done: np.ndarray  # bool [P, N]
    non_finite: np.ndarray  # bool [P]: its numbers were not finite in this window
    retry: bool = False  # some group has worked on this window before, or knows of a slow one
    doubts: Doubts = ()


def status_size(n_samples: int, participants: int) -> int:
    return HEAD + participants * (1 + n_samples)


def status_vector(
    claim: StepClaim,
    *,
    rank: int,
    participants: int,
    done: np.ndarray,
    non_finite: bool,
    leader: bool,
    retry: bool = False,
    doubted: np.ndarray | None = None,
) -> torch.Tensor:
    """This rank's status. Only the group's `leader` fills it in. `done` is bool [N]."""
    vector = np.zeros(status_size(claim.n_samples, participants))
    if leader:
        coverage.write_claim(vector, claim)
        vector[RETRIES] = float(retry)
        vector[HEAD + rank] = float(non_finite)
        masks = vector[HEAD + participants :].reshape(participants, claim.n_samples)
        masks[rank] = DONE * done
        if doubted is not None:
            masks[rank, doubted] += DOUBTED
    return torch.from_numpy(vector)


def read_status(total: torch.Tensor, claim: StepClaim, participants: int) -> WindowStatus:
    """Raises CoverageError unless `participants` groups made the same claim."""
    v = total.cpu().numpy()
    coverage.require_same_claim(v, claim, participants)
    marks = v[HEAD + participants :].reshape(participants, claim.n_samples).astype(np.int64)
    doubts = tuple((g, np.flatnonzero(row)) for g, row in enumerate(marks & DOUBTED) if row.any())
    non_finite = v[HEAD : HEAD + participants] > 0
    return WindowStatus(marks & DONE > 0, non_finite, bool(v[RETRIES]), doubts)


@dataclass(frozen=True)
class Plan:
    """One attempt at a window, the same in all groups."""

    keeps: np.ndarray  # bool [P]: whether the group keeps its earlier inner steps
    owner: np.ndarray  # int [N]: the group that trains the sample next; -1 if it is done
    retry: bool = False
    doubts: Doubts = ()

    def workers(self) -> list[int]:
        """Ranks of the groups that have something to do."""
        return np.unique(self.owner[self.owner >= 0]).tolist()


def plan(status: WindowStatus, lengths: np.ndarray) -> Plan:
    """`lengths` [N]: tokens per sample.

    A group's work is a single delta, so it counts entirely or not at all. If groups trained the
    same sample while they were partitioned, the lowest rank keeps its work. The remaining samples
    are split by tokens among the groups with finite numbers, or among all if there are none.
    """
    participants, n = status.done.shape
    taken = np.zeros(n, dtype=bool)
    keeps = np.zeros(participants, dtype=bool)
    for rank in range(participants):
        keeps[rank] = not (status.done[rank] & taken).any()
        if keeps[rank]:
            taken |= status.done[rank]
    workers = np.flatnonzero(~status.non_finite)
    if not len(workers):
        workers = np.arange(participants)
    owner = np.full(n, -1, dtype=np.int64)
    left = np.flatnonzero(~taken)
    owner[left] = workers[_split(lengths[left], len(workers))]
    return Plan(keeps, owner, status.retry, status.doubts)


def inner_batches(
    samples: np.ndarray, lengths: np.ndarray, *, participants: int, sync_steps: int
) -> list[np.ndarray]:
    """Split a group's `samples` into inner steps with about equal numbers of tokens.

    A full share takes `sync_steps` inner steps. The samples left by a lost group take
    proportionally fewer, rounded up.
    """
    if not len(samples):
        return []
    # ceil(samples x sync_steps / whole share)
    needed = -(-len(samples) * sync_steps * participants // len(lengths))
    steps = min(len(samples), sync_steps, needed)
    of = _split(lengths[samples], steps)
    return [samples[of == i] for i in range(steps)]


def _split(lengths: np.ndarray, parts: int) -> np.ndarray:
    """The part of each sample. Parts are consecutive runs unless those are too uneven, because a
    prompt's samples are adjacent, and a pass computes their prompt only once."""
    total = max(1, int(lengths.sum()))
    runs = (2 * np.cumsum(lengths, dtype=np.int64) - lengths) * parts // (2 * total)
    tokens = np.bincount(runs, weights=lengths, minlength=parts)
    even = tokens.all() and tokens.max() <= UNEVEN * total / parts
    return runs if even else assignment(lengths, parts)
