"""Gives torchft's lighthouse two heartbeat timeouts. It has only one, and no way to learn of an
exit.

The server runs with a short timeout. The lighthouse role sends it heartbeats on behalf of every
group whose lease (base/liveness/leases.py) holds. A group that has ended drops out after the short
timeout, as does one that is set aside. A silent one drops out only after
`fault_tolerance.heartbeat_timeout_ms`.
"""

from __future__ import annotations

import contextlib

from torchtitan_rl_ft.base.liveness.leases import Leases
from torchtitan_rl_ft.config.sections import FaultToleranceSection
from torchtitan_rl_ft.config.sections.fault_tolerance import HEARTBEAT_INTERVAL_MS

MISSED_HEARTBEATS = 3
INTERVAL_S = HEARTBEAT_INTERVAL_MS / 1000
"""A silent group gets heartbeats as often as a running one must send them."""

KEEP_EXPIRED_S = 60.0
"""Other groups read an ended lease to stop waiting for its owner."""


def server_timeout_ms(section: FaultToleranceSection) -> int:
    """Long enough for a running group to stay in by its own heartbeats."""
    return min(MISSED_HEARTBEATS * HEARTBEAT_INTERVAL_MS, section.heartbeat_timeout_ms)


class LeaseWatch:
    """Decides on whose behalf heartbeats are sent."""

    def __init__(self, leases: Leases, section: FaultToleranceSection) -> None:
        self._leases, self._one_group = leases, section.replica_groups == 1
        self._valid_s = (section.heartbeat_timeout_ms - server_timeout_ms(section)) / 1000
        self._first_seen_s: dict[tuple[str, int], float] = {}  # by member and renewal

    def poll(self, now_s: float) -> list[str]:
        """The members whose leases hold. Removes the files of long expired ones.

        A heartbeat only makes other groups wait, so a job's only group needs none.
        """
        before, self._first_seen_s = self._first_seen_s, {}
        holding = []
        for member in self._leases.members():
            lease = self._leases.read(member)
            if lease is None:
                continue
            renewal = (member, lease.renewed_ns)
            self._first_seen_s[renewal] = before.get(renewal, now_s)
            silent_s = now_s - self._first_seen_s[renewal]
            if not lease.ended and silent_s < self._valid_s:
                if not self._leases.is_set_aside(member):
                    holding.append(member)
            elif silent_s > self._valid_s + KEEP_EXPIRED_S:
                with contextlib.suppress(OSError):
                    self._leases.remove(member)
        return [] if self._one_group and len(holding) == 1 else holding
