"""How large a gradient may be before it is computed again. A size alone convicts nobody."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import geometric_mean, median_low

NOISE = 1e-4
"""A smaller norm says nothing about the next one: its samples had no advantage."""

ORDINARY = 1.0, 100.0
"""Without a history, the usual norm is taken from the peers, within this range."""

DECAY = 0.99  # per step with a gradient
ABSURD = 1000.0  # times the limit

LOPSIDED, LOPSIDED_STEPS = 4.0, 8
"""A share that is so many times another is common. The same group's, so often in a row, is not."""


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

    def is_absurd(self, norm: float) -> bool:
        """Whether `norm` is far beyond both this job's history and that of any ordinary job."""
        return norm >= ABSURD * max(self.limit(), ABSURD)

    def learn(self, norms: Sequence[float]) -> None:
        """Take in a committed step. One outlier changes nothing, and two in a row set the level."""
        largest, reference = max(norms, default=0.0), self._reference(norms)
        if not NOISE < largest < math.inf:
            return
        if largest >= self.limit(norms):
            self.usual, self._outlier = min(largest, self._outlier) or self.usual, largest
        else:
            self.usual = max(largest, DECAY * reference) if self.usual else min(largest, reference)
            self._outlier = 0.0

    def _reference(self, norms: Sequence[float]) -> float:
        low, high = ORDINARY
        peers = median_low([n for n in norms if n > NOISE] or [math.inf])
        # The peers also overrule a history that outliers have raised.
        return min(self.usual, max(high, peers)) if self.usual else min(high, max(low, peers))


def lean(norms: Sequence[float], group: int) -> int | None:
    """1 if `group`'s share is much larger than those of its peers, -1 if it is much smaller, else
    0. None if it has no gradient, or they have none."""
    peers = [norm for g, norm in enumerate(norms) if g != group and norm > NOISE]
    if not peers or norms[group] <= NOISE:
        return None
    ratio = norms[group] / median_low(peers)
    return (ratio >= LOPSIDED) - (ratio <= 1 / LOPSIDED)


@dataclass
class Streak:
    """The commits in a row in which one group's share was lopsided."""

    steps: int = 0  # negative if the share was the smaller one
    log_norms: float = 0.0  # their sum over those commits
    level: float = 0.0  # a moving geometric mean of the shares in other commits; 0: there was none

    def learn(self, norms: Sequence[float], group: int) -> None:
        if (side := lean(norms, group)) is None or math.inf in norms:
            return
        if self.steps * side <= 0:
            self.steps, self.log_norms = 0, 0.0
        if side:
            self.steps += side
            self.log_norms += math.log(norms[group])
        else:
            now = geometric_mean(norm for norm in norms if norm > NOISE)
            self.level = (self.level or now) ** 0.75 * now**0.25


def steady_one(streaks: Sequence[Streak], norms: Sequence[float]) -> int | None:
    """The member of a lopsided pair whose shares have stayed at the level that both had before.
    None unless the other's have moved twice as far. `norms` are those of the current attempt."""
    level = max(streak.level for streak in streaks)
    lasted = max(abs(streak.steps) for streak in streaks) == LOPSIDED_STEPS - 1
    if len(norms) != 2 or not (level and lasted and lean(norms, 0)):
        return None
    moved = [
        abs((streak.log_norms + math.log(norm)) / (abs(streak.steps) + 1) - math.log(level))
        for streak, norm in zip(streaks, norms, strict=True)
    ]
    return moved.index(min(moved)) if 2 * min(moved) < max(moved) else None


def sum_is_plausible(norm: float, shares: Sequence[float]) -> bool:
    """The triangle inequality for the norm of a sum, with a factor of two for rounding."""
    largest, bound = max(shares), sum(shares)
    may_overflow = bound > 1e18
    return may_overflow or largest / 2 - (bound - largest) - NOISE <= norm <= 2 * bound + NOISE
