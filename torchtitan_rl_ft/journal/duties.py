"""Leases on duties: the publishes and saves that one replica group does for all.

The journal stores who holds a duty and whether it is done. Lease times are kept in memory.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from torchtitan_rl_ft.journal.members import Members
from torchtitan_rl_ft.journal.protocol import PUBLISH, SAVE, DutyView
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.version import Version

LEASE_S = 60.0
OFFER_AGAIN_S = 5.0  # the shortest time between two offers of a duty to one member


class DutyKey(NamedTuple):
    kind: str
    version: Version
    era: int  # see `_key`


class DutyLease(NamedTuple):
    holder: str
    until_mono_s: float


class Duties:
    """The state of all duties. `protocol.decide_duty` decides who may hold one."""

    def __init__(
        self, journal: Journal, members: Members, *, lease_s: float, mono_s: Callable[[], float]
    ) -> None:
        self._journal = journal
        self._members = members
        self._granted: set[tuple[str, DutyKey]] = set()  # for the latest version
        self._lease_s = lease_s
        self._mono_s = mono_s
        self._opened_mono_s = mono_s()
        self._leases: dict[DutyKey, DutyLease] = {}
        self._offered: dict[tuple[str, Version], float] = {}
        self._last_save = next(filter(journal.on_chain, journal.duty_versions(SAVE)), None)

    def view(self, kind: str, version: Version) -> DutyView | None:
        """None if the duty was never granted."""
        key = self._key(kind, version)
        row = self._journal.duty(*key)
        if row is None:
            return None
        holder, done = row
        lease = self._leases.get(key)
        # A holder from before a restart of the ledger gets one full lease.
        until = lease.until_mono_s if lease else self._opened_mono_s + self._lease_s
        return DutyView(holder, self._members.alive(holder), until - self._mono_s(), done)

    def grant(self, kind: str, version: Version, uuid: str) -> None:
        key = self._key(kind, version)
        row = self._journal.duty(*key)
        holder = None if row is None else row[0]
        if kind == SAVE:
            self._last_save = version
        if holder != uuid:
            self._journal.grant_duty(*key, uuid)
        if (uuid, key) not in self._granted:  # nobody waits for a duty that keeps failing
            self._granted = {(u, k) for u, k in self._granted if k.version == version}
            self._granted.add((uuid, key))
            self._members.set_busy(uuid, True)
        now = self._mono_s()
        self._leases = {k: v for k, v in self._leases.items() if v.until_mono_s > now}
        self._leases[key] = DutyLease(uuid, now + self._lease_s)

    def finish(self, kind: str, version: Version, uuid: str) -> None:
        key = self._key(kind, version)
        self._journal.finish_duty(*key, uuid)
        self._leases.pop(key, None)

    def reopen(self, kind: str, version: Version) -> None:
        """Make a finished duty due again."""
        duty = self.view(kind, version)
        if duty is not None and duty.done:
            self._journal.reopen_duty(*self._key(kind, version))

    def expire(self, kind: str, version: Version) -> bool:
        """End the lease now, so that no heartbeat renews it. False if that was done before."""
        key = self._key(kind, version)
        ended = DutyLease("", float("-inf"))
        before = self._leases.get(key)
        self._leases[key] = ended
        return before != ended

    def release(self, uuid: str) -> None:
        """Free a member's duties for the tip, as its death would."""
        for kind in (PUBLISH, SAVE):
            key = self._key(kind, self._journal.tip)
            if self._journal.duty(*key) == (uuid, False):
                self._journal.grant_duty(*key, "")
                self._leases.pop(key, None)

    def renew(self, uuid: str) -> None:
        """Extend all leases of a member."""
        until = self._mono_s() + self._lease_s
        for key, lease in self._leases.items():
            if lease.holder == uuid:
                self._leases[key] = DutyLease(uuid, until)

    def offer(self, uuid: str, version: Version) -> bool:
        """Record an offer of a duty to `uuid`. False if the previous offer is too recent."""
        now = self._mono_s()
        if now - self._offered.get((uuid, version), -OFFER_AGAIN_S) < OFFER_AGAIN_S:
            return False
        self._offered = {k: t for k, t in self._offered.items() if k[1] == version}
        self._offered[uuid, version] = now
        return True

    def lost_save(self, asker: str) -> Version | None:
        """The version of the newest save, if its writer has died without reporting it."""
        version = self._last_save
        duty = None
        if version is not None and self._journal.on_chain(version):
            duty = self.view(SAVE, version)
        if duty is None or duty.done:
            self._last_save = None  # every poll asks
            return None
        if duty.holder_alive or duty.holder == asker:
            return None
        return version

    def leased(self, kind: str) -> set[Version]:
        """The versions for which a duty of this kind is leased."""
        return {key.version for key in self._leases if key.kind == kind}

    def holders(self, kind: str) -> set[str]:
        """The members that have an unfinished duty of this kind."""
        return {lease.holder for key, lease in self._leases.items() if key.kind == kind}

    def _key(self, kind: str, version: Version) -> DutyKey:
        """A version must be published again after a rewind, because serving has a later policy by
        then. So the key of a publish includes the number of rewinds, and that of a save does not.
        """
        era = self._journal.rewinds if kind == PUBLISH else 0
        return DutyKey(kind, version, era)
