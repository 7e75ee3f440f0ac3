"""Finds the slow one among parts that should be equally fast, and estimates the time that it costs.

The parts are trainer groups (journal/group_pace.py) or engines (serving/sampling/engine_pace.py).
They get unequal work, and the cost of a token or a forward pass is unknown. So work is counted in
several units, and a part is judged by the unit that favors it most. If time is a weighted sum of
those units, unequal work alone cannot make a part look slow, whatever the weights are.

Timing noise still can. So steps are pooled into *rounds* that outlast the time slices of the
operating system's scheduler, and it takes several slow rounds to *name* a part as slow.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from statistics import median_low
from typing import NamedTuple

from torchtitan_rl_ft.base.liveness.thresholds import (
    AMONG_ROUNDS,
    COMPARABLE,
    NORMAL,
    NORMAL_ROUNDS,
    ROUND_S,
    SLOW,
    SLOW_ROUNDS,
)

MAX_PEERS = 32
"""A part is compared with at most this many others, so that a large job's rounds stay cheap."""


class Effort(NamedTuple):
    """How long a part was busy, and how much work it did in that time."""

    seconds: float = 0.0
    work: tuple[float, ...] = ()
    """The amount of work in each of several units. The first unit is tokens."""

    def plus(self, other: Effort) -> Effort:
        work = zip_longest(self.work, other.work, fillvalue=0)
        return Effort(self.seconds + other.seconds, tuple(map(sum, work)))


class Slowdown(NamedTuple):
    """How many times longer a part takes than its peers would take for the same work.

    Each unit of work gives another estimate. `least` and `most` are the smallest and the largest.
    """

    least: float
    most: float

    @classmethod
    def of(cls, own: Effort, peers: Collection[Effort]) -> Slowdown:
        """Compare `own` with each peer, and return the medians of `least` and of `most` over the
        peers.

        With the median, one unusually fast peer does not make the others look slow.
        """
        by_peer = [_ratios_by_unit(own, peer) for peer in peers]
        return cls(median_low(map(min, by_peer)), median_low(map(max, by_peer)))

    @property
    def _is_narrow(self) -> bool:
        """Whether the bounds are close enough for their geometric mean to be a useful estimate."""
        return self.most <= COMPARABLE * self.least

    @property
    def likely(self) -> float:
        """The best single estimate: the geometric mean of the bounds, or the lower bound if they
        are far apart."""
        return math.sqrt(self.least * self.most) if self._is_narrow else self.least

    @property
    def normal(self) -> bool:
        """Whether the part is shown to run at normal speed. If the bounds are far apart, even the
        upper one must be normal."""
        slowdown = self.likely if self._is_narrow else self.most
        return slowdown < NORMAL


def _ratios_by_unit(own: Effort, peer: Effort) -> list[float]:
    """For each unit of work, return the part's time per unit divided by the peer's."""
    return [
        own.seconds / peer.seconds * max(peer_work, 1) / max(own_work, 1)
        for own_work, peer_work in zip(own.work, peer.work, strict=True)
    ]


class Finding(NamedTuple):
    """A round's report that a part is slow, is still slow, or has recovered (`cleared`)."""

    part: str
    factor: float
    """How many times slower than its peers the part was measured to be."""
    lost_s: float
    """The time that the part has cost the job since its previous finding."""
    cleared: bool = False


class Round(NamedTuple):
    """The result of one round: each part's effort and slowdown by name, and the findings
    to report."""

    efforts: Mapping[str, Effort]
    slowdowns: Mapping[str, Slowdown]
    findings: list[Finding]


@dataclass
class _Part:
    """The evidence that a trainer group or an engine is slow. A restarted one gets a new record."""

    incarnation: object
    evidence: deque[float] = field(default_factory=lambda: deque(maxlen=AMONG_ROUNDS))
    """The part's slowdown in each recent round, or 0 for a round that did not show it to be slow.
    """
    named: bool = False
    """Whether the part currently counts as slow."""
    normal_rounds: int = 0
    """The rounds at normal speed since its last slow one."""
    factor: float = 0.0
    """The median slowdown over its recent slow rounds, or 0 before the first of them."""
    lost_s: float = 0.0

    def weigh(self, seconds: float, slowdown: Slowdown) -> None:
        """Add one round, in which the part was busy for `seconds`, and mark the part as slow
        (`named`) if enough recent rounds were slow.

        A round at normal speed discards the earlier evidence. A round that is neither slow nor
        normal only pushes the oldest round out of `evidence`.
        """
        threshold = NORMAL if self.named else SLOW
        slow = slowdown.least >= threshold and seconds >= ROUND_S / 2
        self.evidence.append(slowdown.likely if slow else 0.0)
        if slow:
            slow_rounds = [factor for factor in self.evidence if factor]
            self.normal_rounds = 0
            self.factor = median_low(slow_rounds)
            if len(slow_rounds) >= SLOW_ROUNDS:
                self.named = True
        elif slowdown.normal:
            self.normal_rounds += 1
            self.evidence.clear()
        if not self.named and not any(self.evidence):
            self.lost_s = 0.0


class Pace:
    """Compares parts that should be equally fast. Call `add` for each part's step, and then
    `judge`."""

    def __init__(self, named: Collection[str] = ()) -> None:
        """`named` are the parts that were reported as slow before this role restarted. They count
        as slow until they have run at normal speed for `NORMAL_ROUNDS` rounds."""
        self._named = named
        self._parts: dict[str, _Part] = {}
        self._pooled: dict[str, Effort] = {}
        self._measured: dict[str, Slowdown] = {}
        self._healthy_s_per_token = 0.0

    def add(
        self, name: str, incarnation: object, effort: Effort, measured: Slowdown | None = None
    ) -> None:
        """Add a part's effort in one step to the current round.

        `incarnation` changes when the part restarts. The first step after each start is left out,
        because it includes the warm-up. `measured` is the part's slowdown in this round, if the
        caller knows it more exactly than the efforts show it. The part is then not excused.
        """
        if name not in self._parts or self._parts[name].incarnation != incarnation:
            inherited = name in self._named and name not in self._parts
            self._parts[name] = _Part(incarnation, named=inherited)
            self._pooled.pop(name, None)
            self._measured.pop(name, None)
        elif effort.seconds > 0:
            self._pooled[name] = self._pooled.get(name, Effort()).plus(effort)
            if measured is not None:
                self._measured[name] = measured

    def judge(self, excused: Collection[str] = ()) -> Round | None:
        """End the current round, and compare the parts' efforts in it.

        Args:
            excused: Parts whose speed says nothing in this round, such as a group that is saving.
                They gain no evidence for or against them.

        Returns:
            The round, or None if it is still too short to judge, and so includes the next step.
        """
        if all(effort.seconds < ROUND_S for effort in self._pooled.values()):
            return None
        efforts, self._pooled = self._pooled, {}
        measured, self._measured = self._measured, {}
        excused = set(excused).difference(measured)
        stride = math.ceil(len(efforts) / MAX_PEERS)
        compared = list(efforts)[::stride]
        slowdowns = {}
        for name, own in efforts.items():
            peers = [efforts[peer] for peer in compared if peer != name]
            if peers:
                slowdowns[name] = measured.get(name) or Slowdown.of(own, peers)
                if name not in excused:
                    self._parts[name].weigh(own.seconds, slowdowns[name])
        present = {n: p for n, p in self._parts.items() if n in efforts or n in excused}
        self._charge(present, efforts, excused)
        findings = []
        for name, part in present.items():
            cleared = part.normal_rounds >= NORMAL_ROUNDS
            if part.named and (cleared or part.factor):
                findings.append(Finding(name, part.factor, part.lost_s, cleared))
                part.named = not cleared
                part.lost_s = 0.0
        return Round(efforts, slowdowns, findings)

    def _charge(
        self, parts: Mapping[str, _Part], efforts: Mapping[str, Effort], excused: Collection[str]
    ) -> None:
        """Add the time that this round has lost to the `lost_s` of the parts suspected of being
        slow.

        A round lasts as long as its busiest part. The loss is that time minus the time which the
        round would have taken if all parts had been healthy and equally busy. The suspects share it
        evenly.
        """
        suspects = {name: part for name, part in parts.items() if any(part.evidence)}
        others_s = [effort.seconds for name, effort in efforts.items() if name not in suspects]
        if not (suspects and others_s):
            return
        own_s = sum(efforts.get(n, Effort()).seconds / part.factor for n, part in suspects.items())
        healthy_s = (own_s + len(others_s) * max(others_s)) / (len(suspects) + len(others_s))
        tokens = max(1, sum(effort.work[0] for effort in efforts.values()))
        if suspects.keys().isdisjoint(excused):
            self._healthy_s_per_token = healthy_s / tokens
        else:
            # A suspect that is excused in this round may have handed work to its peers, which costs
            # them no time if their batches have room. `healthy_s` is then too low, so it is raised
            # to what this round's tokens would take at the speed of the last round in which no
            # suspect was excused.
            healthy_s = max(healthy_s, self._healthy_s_per_token * tokens)
        lost_s = max(0.0, max(effort.seconds for effort in efforts.values()) - healthy_s)
        for part in suspects.values():
            part.lost_s += lost_s / len(suspects)
