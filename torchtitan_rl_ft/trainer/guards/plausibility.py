"""How large a gradient may be before it is computed again. A size alone convicts nobody."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low

from torchtitan_rl_ft.liveness.thresholds import (
    ABSURD,
    NOISE_NORM,
    NORM_DECAY,
    ORDINARY_NORMS,
    OVERFLOW_NORM,
)


@dataclass
class Scale:
    """The usual gradient norm of a share: a maximum over the committed steps that slowly decays.

    Peers alone are poor evidence, because sparse rewards leave many shares without a gradient.
    """

    factor: float  # 0: every finite norm is plausible
    usual: float = 0.0  # 0: no history
    _outlier: float = 0.0  # the previous step's largest norm, if it was beyond the limit

    def limit(self, norms: Sequence[float] = ()) -> float:
        """Norms below this are plausible. `norms` are those of all shares, if they are known."""
        return self.factor * self._reference(norms) if self.factor else math.inf

    def is_absurd(self, norm: float, genuine: float = 0.0) -> bool:
        """Whether `norm` is far beyond this job's history and a norm known to be `genuine`."""
        limit = max(self.limit(), self.factor * max(self._outlier, genuine))
        return norm >= max(ABSURD * limit, ORDINARY_NORMS[1])

    def learn(self, norms: Sequence[float]) -> None:
        """Take in a committed step. One outlier changes nothing, and two in a row set the level."""
        largest, reference = max(norms, default=0.0), self._reference(norms)
        if not NOISE_NORM < largest < math.inf:
            return
        if largest >= self.limit(norms):
            if self._outlier:
                self.usual = min(largest, self._outlier)
            self._outlier = largest
            return
        if self.usual:
            self.usual = max(largest, NORM_DECAY * reference)
        else:
            self.usual = min(largest, reference)
        self._outlier = 0.0

    def _reference(self, norms: Sequence[float]) -> float:
        low, high = ORDINARY_NORMS
        peers = median_low([n for n in norms if n > NOISE_NORM] or [math.inf])
        if not self.usual:
            return min(high, max(low, peers))
        # The peers also overrule a history that outliers have raised.
        return min(self.usual, max(high, peers))


def sum_is_plausible(norm: float, shares: Sequence[float]) -> bool:
    """The triangle inequality for the norm of a sum, with a factor of two for rounding."""
    largest, total = max(shares), sum(shares)
    if total > OVERFLOW_NORM:
        return True
    lowest = largest / 2 - (total - largest) - NOISE_NORM
    highest = 2 * total + NOISE_NORM
    return lowest <= norm <= highest
