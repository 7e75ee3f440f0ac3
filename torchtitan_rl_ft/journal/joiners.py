"""When a new trainer gets its state, and whether a batch waits for it.

A heal in the quorum stops all groups. While they wait for a batch, however, their state is constant
and they have nothing to do, so the ledger sends a joiner to one of them at once. None of this
affects safety: `begin` checks the version that the joiner then holds.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torchtitan_rl_ft.journal.members import Members
from torchtitan_rl_ft.journal.messages import Donor
from torchtitan_rl_ft.version import Version

IDLE_S = 0.5
"""A group becomes a donor once it has waited this long. A shorter wait is over before a heal
could use it."""

HEAL_PER_LOAD = 3
"""A heal moves the weights and AdamW's two moments, so it takes about this many loads."""


@dataclass
class _Joiner:
    attached_s: float
    loaded: bool = False
    donor: str | None = None  # it gets one try outside of the quorum


class Joiners:
    """The members that have attached, and have not been in a quorum yet."""

    def __init__(self, members: Members) -> None:
        self._members, self._clock = members, members.clock
        self._joiners: dict[str, _Joiner] = {}
        self._addresses: dict[str, tuple[str, ...]] = {}  # of each member's state, by rank
        self._idle_since_s: dict[str, float] = {}
        self._load_s = math.inf  # of the last member, from attaching to asking for a batch
        self._batch_s = 0.0  # what one group alone would need for the last batch
        self._held: tuple[int, list[str], float] | None = None  # a batch, for whom, and until when

    def attach(self, uuid: str) -> None:
        for by_uuid in (self._joiners, self._addresses, self._idle_since_s):
            for gone in [u for u in by_uuid if u not in self._members]:
                del by_uuid[gone]
        self._joiners.setdefault(uuid, _Joiner(self._clock()))

    def serves_state(self, uuid: str, addresses: Sequence[str]) -> None:
        self._addresses[uuid] = tuple(addresses)

    def asks(self, uuid: str) -> None:
        """The member is waiting for a batch."""
        self._idle_since_s.setdefault(uuid, self._clock())
        if (joiner := self._joiners.get(uuid)) is not None and not joiner.loaded:
            joiner.loaded, self._load_s = True, self._clock() - joiner.attached_s

    def begins(self, uuid: str) -> None:
        self._joiners.pop(uuid, None)
        self._idle_since_s.pop(uuid, None)

    def committed(self, participants: int, metrics: Mapping[str, Any]) -> None:
        self._batch_s = participants * (metrics.get("time/forward_backward_s") or 0.0)

    def choose_donor(self, uuid: str, tip: Version) -> Donor | None:
        """An idle member that holds `tip`, for a joiner that does not."""
        if (joiner := self._joiners.get(uuid)) is None or joiner.donor is not None:
            return None
        idle = [
            member.uuid
            for member in self._members
            if member.alive and member.state == tip and self._addresses.get(member.uuid)
            if self._clock() - self._idle_since_s.get(member.uuid, math.inf) >= IDLE_S
        ]
        if not idle:
            return None
        taken = [other.donor for other in self._joiners.values()]
        joiner.donor = donor = min(idle, key=taken.count)
        return Donor(self._members.replica_of(donor), tip.step, self._addresses[donor])

    def hold(self, batch_id: int) -> bool:
        """Whether the batch waits for members that are still loading. That is decided once, before
        any group has it, so that no group is kept out of the others' quorum."""
        if self._held is None or self._held[0] != batch_id:
            self._held = batch_id, *self._worth_waiting_for()
        _, awaited, until_s = self._held
        return self._clock() < until_s and any(map(self._is_loading, awaited))

    def _worth_waiting_for(self) -> tuple[list[str], float]:
        """The members that should be ready in time to shorten the step, and that time."""
        loading = list(filter(self._is_loading, self._joiners))
        if not loading or not (ready := len(self._members.living()) - len(loading)):
            return [], 0.0
        saved_s = self._batch_s / ready - self._batch_s / (ready + 1)
        until_s = self._clock() + saved_s - HEAL_PER_LOAD * self._load_s
        return [u for u in loading if self._joiners[u].attached_s + self._load_s < until_s], until_s

    def _is_loading(self, uuid: str) -> bool:
        joiner = self._joiners.get(uuid)
        return joiner is not None and not joiner.loaded and self._members.alive(uuid)
