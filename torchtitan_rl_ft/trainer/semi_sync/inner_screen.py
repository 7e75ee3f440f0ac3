"""Screens a group's contribution to a window, before clipping and the optimizer hide an error.

An inner step with an implausible gradient is repeated at once. If the result comes back, the step
is left out and the window is refused. The next attempt begins with all groups computing that step's
samples from the base, the only weights that they share.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np
import torch

from torchtitan_rl_ft.events.types import Verdict
from torchtitan_rl_ft.liveness.thresholds import FAR_RATIO
from torchtitan_rl_ft.trainer.guards.fingerprints import Fingerprint
from torchtitan_rl_ft.trainer.guards.rerun import (
    SPLIT,
    InnerSteps,
    Rerun,
    RerunFinding,
    Ruling,
    in_words,
    right_result,
)
from torchtitan_rl_ft.trainer.replica.group import Quorum
from torchtitan_rl_ft.trainer.step.attempt import NO_SAMPLES


class InnerScreen:
    """One group's evidence about one window. It outlasts a heal and a change of members."""

    def __init__(self, rerun: Rerun, window: object = None) -> None:
        self._rerun, self.window = rerun, window
        self.doubted, self.doubted_norm = NO_SAMPLES, 0.0  # the worst inner step that was left out
        self._applied = 0.0  # the largest norm
        self._erred = False
        self._unexplained = False  # a NaN; an error, if the window succeeds without it
        self._absurd_before = False
        self._failed: set[str] = set()

    def admits(self, samples: np.ndarray, compute: Callable[[], float]) -> bool:
        """Whether to apply the gradients that `compute` leaves. It returns their norm."""
        norm, limit = compute(), self._rerun.limit()
        if limit <= norm < math.inf and not self.doubted_norm:
            self._rerun.case.suspect()
            first, norm = norm, compute()
            if not Fingerprint.of_norm(first).same(Fingerprint.of_norm(norm)):
                self._erred = True
        if norm < limit:
            self._applied = max(self._applied, norm)
            return True
        if norm > self.doubted_norm:
            self.doubted, self.doubted_norm = samples, norm
        self.discarded(norm)
        return False

    def discarded(self, norm: float) -> None:
        """Note a result that this group has left out."""
        self._unexplained |= math.isinf(norm)

    def is_news(self, failed: Sequence[str]) -> bool:
        """Whether one of these groups has failed for the first time in this window."""
        news = not self._failed.issuperset(failed)
        self._failed.update(failed)
        return news

    def judge(self, quorum: Quorum, suspect: int, seen: float, norms: Sequence[float]) -> Ruling:
        """`suspect` has `seen` a norm in an inner step, for whose samples the groups have now
        computed `norms` from the base."""
        rerun = self._rerun
        votes = dict(enumerate(map(Fingerprint.of_norm, norms)))
        limit = rerun.limit()
        right = right_result(votes, limit)
        if right is None and norms[suspect] >= limit:
            finding = RerunFinding(Verdict.UNDECIDED, tuple(votes), SPLIT)
            findings = [finding] if rerun.case.split else []
            rerun.case.split = True
            return Ruling(findings, "the groups disagree on the result of an inner step")
        right = right or votes[suspect]
        if norms[suspect] >= rerun.scale.limit() and not votes[suspect].same(right):
            what = f"{in_words(seen)} (recomputed norm: {right.norm:.3g}), and was wrong again"
            finding = RerunFinding(Verdict.PERSISTENT, (suspect,), what)
            return Ruling([finding], finding.describe(quorum))
        # The inner steps before it can explain a spike that the base does not show. An absurd one
        # must come back once more, after those steps were discarded.
        absurd = rerun.scale.is_absurd(seen) and seen >= FAR_RATIO * right.norm
        must_return = absurd and not self._absurd_before
        genuine = seen if math.isfinite(seen) and not must_return else 0.0
        ruling = rerun.second_opinion(quorum, genuine if right.finite else math.inf)
        if ruling.dispute:
            return ruling
        rerun.case.genuine = max(rerun.case.genuine, genuine)
        self._absurd_before |= absurd
        if suspect == quorum.rank:
            self.doubted, self.doubted_norm = NO_SAMPLES, 0.0
            if right.norm >= limit:
                self._unexplained = False
        return Ruling()

    def account(self) -> InnerSteps:
        return InnerSteps(self._applied, self._erred or self._unexplained)

    def reported(self) -> None:
        """All groups have read the account."""
        self._erred = self._unexplained = False


def within_reach(
    changes: Sequence[torch.Tensor], base: Sequence[torch.Tensor], reach: float, share: float = 1.0
) -> bool:
    """Whether inner steps that move a weight by at most `reach` explain `changes` / `share`.
    A quarter of a tensor's largest weight is allowed on top, for weight decay and rounding."""
    fits = [
        _largest(change) / (share or 1.0) < reach + _largest(weights) / 4 + 1e-6
        for change, weights in zip(changes, base, strict=True)
        if change.numel()
    ]
    return not fits or bool(torch.stack(fits).all())


def _largest(tensor: torch.Tensor) -> torch.Tensor:
    return torch.stack(tensor.aminmax()).abs().max().double()
