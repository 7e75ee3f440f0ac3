"""Which members of a quorum are gone, for a rank that is waiting for them.

Noticing a loss saves the wait for a timeout: the surviving groups of a tiny model lost at most
0.7 s in each of 33 kills.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from torchtitan_rl_ft.base.liveness.leases import Leases

LEDGER_INTERVAL_S = 0.5


class LostMembers:
    """A lease tells at once of a group that has left, or has died on this host. The ledger also
    knows the groups that have died on its own host or have stopped sending it heartbeats, and those
    that are absent from an attempt."""

    def __init__(self, leases: Leases | None, ask_ledger: Callable[[], set[int]]) -> None:
        """`ask_ledger` returns the replica ids of the groups that count as lost."""
        self._leases, self._ask_ledger = leases, ask_ledger
        self._asked_s = float("-inf")

    def among(self, members: Mapping[str, int], own_id: int, waited_s: float) -> list[int]:
        """`members` maps torchft's ids to replica ids. Returns replica ids."""
        leases = self._leases
        if leases and (ended := [i for member, i in members.items() if leases.has_ended(member)]):
            return ended
        if min(waited_s, time.monotonic() - self._asked_s) < LEDGER_INTERVAL_S:
            return []
        dead = self._ask_ledger()
        self._asked_s = time.monotonic()
        # A ledger that takes this group for dead was paused itself, and has heard from nobody.
        return [] if own_id in dead else [i for i in members.values() if i in dead]
