"""Keeps the replica groups in one quorum, so that no healthy group is left out of a step.

torchft's lighthouse waits for no newcomer once the previous members have asked. It also counts its
join timeout from the oldest request. After one group has waited there for a whole step, the next
quorum forms as soon as a majority has arrived, and the rest wait for a step in their turn.

Two rules prevent that:

1. While an attempt at a step is in progress, the ledger hands out no batch. A latecomer waits here,
   where it can heal while the others are idle, and all groups go to the lighthouse together.
2. The members of a new quorum ask whether it is complete. If it lacks a group that is on its way,
   they all request another one, before they connect or heal.

A group that asks for a batch has left its attempt. The others learn that here, because NCCL would
not tell them, and they would wait for it in a collective.

None of this affects safety, so a restarted ledger starts with no state.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field

from torchtitan_rl_ft.journal.members import Members

JOIN_TIMEOUT_S = 1.0
KEPT_QUORUMS = 1024


@dataclass
class _Attempt:
    began_s: float
    until_s: float = math.inf  # when the wait for its members ends
    grace_s: float = 0.0
    left: set[int] = field(default_factory=set)  # replica ids


class Attendance:
    """Each member goes from waiting for a batch, to expected in the quorum, to an attempt."""

    def __init__(self, members: Members, join_timeout_s: float = JOIN_TIMEOUT_S) -> None:
        self._members, self._clock = members, members.clock
        self._join_timeout_s = join_timeout_s
        self._waiting: set[str] = set()
        self._expected_until_s: dict[str, float] = {}
        self._attempts: dict[str, _Attempt] = {}  # by uuid
        self._joined: dict[int, _Attempt] = {}  # by replica id, also if nobody waits for the group
        self._quorums: dict[str, _Attempt | None] = {}  # by key; None if it was incomplete

    def waits(self, uuid: str) -> None:
        """The member asks for a batch.

        The first to return from an attempt gives the others as long again as it took. Waiting
        longer would cost more than a step without them.
        """
        self._waiting.add(uuid)
        if uuid in self._members:
            replica_id = self._members.replica_of(uuid)
            joined = self._joined.pop(replica_id, None)
            if joined is not None:
                joined.left.add(replica_id)
        attempt = self._attempts.pop(uuid, None)
        if attempt is not None:
            until_s = 2 * self._clock() - attempt.began_s + attempt.grace_s
            attempt.until_s = min(attempt.until_s, until_s)

    def absent_for(self, replica_id: int) -> set[int]:
        """The other groups that are set aside, or have left the attempt in which this group is.

        A rank that gets this answer aborts its collective, and so must all other ranks. A group
        that was named therefore stays absent from this attempt, even if it works again.
        """
        attempt = self._joined.get(replica_id) or _Attempt(self._clock())
        attempt.left |= self._members.groups_set_aside() - {replica_id}
        return attempt.left - {replica_id}

    def allow(self, grace_s: float) -> None:
        """The members that are in an attempt may return this much further apart."""
        for attempt in self._attempts.values():
            attempt.grace_s = grace_s

    def leaves(self, uuid: str) -> None:
        self._waiting.discard(uuid)
        self._expected_until_s.pop(uuid, None)

    def in_attempt(self) -> bool:
        """Whether the next batch must wait for a member that is still in an attempt."""
        return any(
            self._clock() < attempt.until_s and self._members.responsive(uuid)
            for uuid, attempt in self._attempts.items()
        )

    def release(self) -> bool:
        """A member gets a batch, so expect all members in the next quorum. Returns whether others
        are waiting for that batch too."""
        others_wait = len(self._waiting) > 1
        until_s = self._clock() + self._join_timeout_s
        self._expected_until_s |= dict.fromkeys([*self._waiting, *self._attempts], until_s)
        self._waiting, self._attempts = set(), {}
        return others_wait

    def is_complete(self, uuid: str, key: str, replica_ids: Collection[int]) -> bool:
        """Whether the quorum of these groups may begin an attempt. All of its members give the same
        `key` and get the same answer."""
        if key not in self._quorums:
            if self._lacks_one(replica_ids):
                self._quorums[key] = None
            else:
                self._quorums[key], self._expected_until_s = _Attempt(self._clock()), {}
            if len(self._quorums) > KEPT_QUORUMS:
                del self._quorums[next(iter(self._quorums))]
        attempt = self._quorums[key]
        if attempt is not None:
            self._attempts[uuid] = attempt
            if uuid in self._members:
                self._join(self._members.replica_of(uuid), attempt)
        return attempt is not None

    def _join(self, replica_id: int, attempt: _Attempt) -> None:
        if replica_id in attempt.left:  # the same groups try again under the same key
            attempt.left.clear()
        self._joined[replica_id] = attempt

    def _lacks_one(self, replica_ids: Collection[int]) -> bool:
        return any(
            self._clock() < until_s
            and self._members.responsive(uuid)
            and self._members.replica_of(uuid) not in replica_ids
            for uuid, until_s in self._expected_until_s.items()
        )
