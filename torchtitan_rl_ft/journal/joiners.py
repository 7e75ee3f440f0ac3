"""When a new trainer gets its state.

A heal in the quorum stops all groups. While they wait for a batch, however, their state is constant
and they have nothing to do, so the ledger sends a joiner to one of them at once. None of this
affects safety: `begin` checks the version that the joiner then holds.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.members import Members
from torchtitan_rl_ft.journal.messages import Donor

IDLE_S = 0.5
"""A group becomes a donor once it has waited this long. A shorter wait is over before a heal
could use it."""


@dataclass
class _Joiner:
    donor: str | None = None  # it gets one try outside of the quorum


class Joiners:
    """The members that have attached, and have not been in a quorum yet."""

    def __init__(self, members: Members) -> None:
        self._members, self._clock = members, members.clock
        self._joiners: dict[str, _Joiner] = {}
        self._addresses: dict[str, tuple[str, ...]] = {}  # of each member's state, by rank
        self._idle_since_s: dict[str, float] = {}
        self._heals: dict[str, bool] = {}  # until the member's first commit

    def attach(self, uuid: str, *, heals: bool = True) -> None:
        for by_uuid in (self._joiners, self._addresses, self._idle_since_s, self._heals):
            for gone in [u for u in by_uuid if u not in self._members]:
                del by_uuid[gone]
        self._joiners.setdefault(uuid, _Joiner())
        self._heals[uuid] = heals

    def serves_state(self, uuid: str, addresses: Sequence[str]) -> None:
        self._addresses[uuid] = tuple(addresses)

    def asks(self, uuid: str) -> None:
        """The member is waiting for a batch."""
        self._idle_since_s.setdefault(uuid, self._clock())

    def begins(self, uuid: str) -> None:
        self._joiners.pop(uuid, None)
        self._idle_since_s.pop(uuid, None)

    def commits(self, uuid: str) -> bool:
        """Returns whether this is the first commit of a member that has healed."""
        return self._heals.pop(uuid, False)

    def choose_donor(self, uuid: str, tip: Version) -> Donor | None:
        """An idle member that holds `tip`, for a joiner that does not."""
        joiner = self._joiners.get(uuid)
        if joiner is None or joiner.donor is not None:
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
