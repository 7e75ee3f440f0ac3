"""Which samples a group computes in an attempt, and what it keeps of a refused one.

A *share* is one group's part of a batch, as one view for each of its data-parallel ranks. When
groups are lost, the survivors keep their shares and divide only those of the lost groups. They need
no agreement on this: if they plan differently, the coverage proof refuses the attempt.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import torch

Views = list[np.ndarray]
Split = Callable[[np.ndarray, int], list[np.ndarray]]


@dataclass(frozen=True)
class Computed:
    """The result of this rank's pass over a share, before any sum over groups."""

    share: Views
    loss: float
    logprobs: np.ndarray | None
    stats: torch.Tensor | None
    gradients: list[torch.Tensor | None]

    def covers(self, share: Views) -> bool:
        return all(map(np.array_equal, self.share, share))


def even_shares(samples: np.ndarray, groups: int, degree: int, split: Split) -> list[Views]:
    views = split(samples, groups * degree)
    return [views[group * degree : (group + 1) * degree] for group in range(groups)]


def survivor_shares(
    shares: dict[str, Views], survivors: Sequence[str], rank: int, split: Split
) -> list[Views]:
    """The own share of `survivors[rank]`, and its part of the lost members' `shares`."""
    own = shares[survivors[rank]]
    lost = [share for member, share in shares.items() if member not in survivors]
    if len(lost) != len(survivors):  # otherwise each takes one, and computes the same bits
        samples = np.concatenate([view for share in lost for view in share])
        lost = even_shares(samples, len(survivors), len(own), split)
    return [own, lost[rank]]
