"""Decides which of several equal parts, trainer groups or engines, is slow, and what that costs.

Parts get unequal work, and nobody knows what a token or a pass costs. So work is counted in several
units, and a suspect is judged by the unit that favors it most. If time is a weighted sum of those
units, then unequal work alone cannot make a part look slow, whatever the weights are.

Noise can. So steps are pooled into *rounds* that outlast a scheduler's time slices, and a verdict
takes several rounds.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from statistics import median_low
from typing import NamedTuple

from torchtitan_rl_ft.liveness.thresholds import (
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
    """How long a part was busy, and what it did. The first unit of `work` is tokens."""

    seconds: float = 0.0
    work: tuple[float, ...] = ()

    def plus(self, other: Effort) -> Effort:
        work = zip_longest(self.work, other.work, fillvalue=0)
        return Effort(self.seconds + other.seconds, tuple(map(sum, work)))


class Slowdown(NamedTuple):
    """Bounds on a part's time divided by the time that its peers would take for its work."""

    least: float
    most: float

    @classmethod
    def of(cls, own: Effort, peers: Collection[Effort]) -> Slowdown:
        """Relative to the median peer, so that one fast device does not make the others slow."""
        by_peer = [_ratios_by_unit(own, peer) for peer in peers]
        return cls(median_low(map(min, by_peer)), median_low(map(max, by_peer)))

    @property
    def _is_narrow(self) -> bool:
        return self.most <= COMPARABLE * self.least

    @property
    def likely(self) -> float:
        return math.sqrt(self.least * self.most) if self._is_narrow else self.least

    @property
    def normal(self) -> bool:
        slowdown = self.likely if self._is_narrow else self.most
        return slowdown < NORMAL


def _ratios_by_unit(own: Effort, peer: Effort) -> list[float]:
    return [
        own.seconds / peer.seconds * max(peer_work, 1) / max(own_work, 1)
        for own_work, peer_work in zip(own.work, peer.work, strict=True)
    ]


class Finding(NamedTuple):
    """A part is slow, is still slow, or has recovered."""

    part: str
    factor: float
    lost_s: float  # since the last finding
    cleared: bool = False


class Round(NamedTuple):
    efforts: Mapping[str, Effort]
    slowdowns: Mapping[str, Slowdown]
    findings: list[Finding]


@dataclass
class _Part:
    incarnation: object
    evidence: deque[float] = field(default_factory=lambda: deque(maxlen=AMONG_ROUNDS))
    """The slowdown in each recent round, or 0 if that proved nothing."""
    named: bool = False
    normal_rounds: int = 0
    factor: float = 0.0  # until it is measured
    lost_s: float = 0.0

    def weigh(self, seconds: float, slowdown: Slowdown) -> None:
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
    """Compares parts that should be equally fast."""

    def __init__(self, named: Collection[str] = ()) -> None:
        """`named` are parts that have been found slow already."""
        self._named = named
        self._parts: dict[str, _Part] = {}
        self._pooled: dict[str, Effort] = {}
        self._healthy_s_per_token = 0.0

    def add(self, name: str, incarnation: object, effort: Effort) -> None:
        """Count a step. The first of an incarnation is left out, because it warms up."""
        if name not in self._parts or self._parts[name].incarnation != incarnation:
            inherited = name in self._named and name not in self._parts
            self._parts[name] = _Part(incarnation, named=inherited)
            self._pooled.pop(name, None)
        elif effort.seconds > 0:
            self._pooled[name] = self._pooled.get(name, Effort()).plus(effort)

    def judge(self, excused: Collection[str] = ()) -> Round | None:
        """End the round, unless it is too short. It changes no verdict on the `excused`."""
        if all(effort.seconds < ROUND_S for effort in self._pooled.values()):
            return None
        efforts, self._pooled = self._pooled, {}
        stride = math.ceil(len(efforts) / MAX_PEERS)
        compared = list(efforts)[::stride]
        slowdowns = {}
        for name, own in efforts.items():
            if peers := [efforts[peer] for peer in compared if peer != name]:
                slowdowns[name] = Slowdown.of(own, peers)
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
        """A round lasts as long as its busiest part. Charge the suspects for what it would have
        been shorter if all parts had been healthy and equally busy."""
        suspects = {name: part for name, part in parts.items() if any(part.evidence)}
        others_s = [effort.seconds for name, effort in efforts.items() if name not in suspects]
        if not (suspects and others_s):
            return
        own_s = sum(efforts.get(n, Effort()).seconds / part.factor for n, part in suspects.items())
        healthy_s = (own_s + len(others_s) * max(others_s)) / (len(suspects) + len(others_s))
        tokens = max(1, sum(effort.work[0] for effort in efforts.values()))
        if suspects.keys().isdisjoint(excused):
            self._healthy_s_per_token = healthy_s / tokens
        else:  # peers with room in their batches take over work for free
            healthy_s = max(healthy_s, self._healthy_s_per_token * tokens)
        lost_s = max(0.0, max(effort.seconds for effort in efforts.values()) - healthy_s)
        for part in suspects.values():
            part.lost_s += lost_s / len(suspects)
