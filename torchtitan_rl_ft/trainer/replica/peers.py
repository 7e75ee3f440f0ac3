"""Waiting for other replica groups while they are at work.

The ledger knows each group's phase. A group that stops advancing in it is killed, or ends itself,
which bounds these waits.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any

from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.rpc.client import RoleRefused, RoleUnreachable

POLL_S = 0.5
LONG_POLL_S = 5.0
STALE_S = 2.5  # the ledger learns of a new phase with the next heartbeat

_WAITING = ("", "quorum")
_COMPUTING = ("begin", "forward_backward")


class Peers:
    def __init__(
        self,
        own_id: int = 0,
        members: Callable[[], list[dict[str, Any]]] = list,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        """`members` asks the ledger for that part of its status."""
        self._own_id, self._members, self.on_progress = own_id, members, on_progress
        self._slow: set[str] = set()
        self._waited_s = 0.0  # the longest wait in this step

    def living(self) -> list[dict[str, Any]]:
        try:
            return [m for m in self._members() if m["alive"] and m["replica_id"] != self._own_id]
        except (RoleUnreachable, RoleRefused):
            return []

    @contextlib.contextmanager
    def around_sum(
        self, members: Mapping[str, int], timeout_s: float, last: bool = True
    ) -> Generator[None]:
        """The timeout of a sum is fixed. If a member was still computing when it expired, later
        sums start only once that member is ready. `members` maps torchft's ids to replica ids.
        `last` marks the last sum of a step."""
        started_s, slow = time.monotonic(), self._slow & members.keys()
        while slow and slow & self._computing(members):
            self.on_progress()
            time.sleep(POLL_S)
        ready_s = time.monotonic()
        self._waited_s = max(self._waited_s, ready_s - started_s)
        if last:
            if self._waited_s < max(timeout_s / 2, STALE_S):
                self._slow -= slow
            self._waited_s = 0.0
        yield
        self.find_slow(members, timeout_s, ready_s)

    def find_slow(self, members: Mapping[str, int], timeout_s: float, since_s: float) -> None:
        """Remember who is still computing, if a sum that began at `since_s` may have timed out."""
        if time.monotonic() - since_s >= timeout_s and (late := self._computing(members)):
            self._slow |= late
            self._waited_s = math.inf  # the retry reuses their work, so it shows no recovery

    def any_slow(self, members: Iterable[str]) -> bool:
        return not self._slow.isdisjoint(members)

    def _computing(self, members: Mapping[str, int]) -> set[str]:
        at_work = (m for m in self.living() if m["phase"] in _COMPUTING and not m["set_aside"])
        ids = {m["replica_id"] for m in at_work}
        return {member for member, replica_id in members.items() if replica_id in ids}


class QuorumDeadline:
    """Starts over while another group is at work or waits for a batch, unless it commits step after
    step without this one."""

    def __init__(
        self, peers: Peers, timeout_s: float, mono_s: Callable[[], float] = clock.now
    ) -> None:
        self._peers, self._timeout_s, self._mono_s = peers, timeout_s, mono_s
        self._since_s = self._asked_s = mono_s()
        self._first_steps: dict[str, int] = {}

    def check(self) -> None:
        """Raises TimeoutError."""
        now_s = self._mono_s()
        if now_s - self._asked_s >= min(LONG_POLL_S, self._timeout_s / 4):
            self._asked_s = now_s
            for peer in self._peers.living():
                step = peer["step"] or 0
                first = self._first_steps.setdefault(peer["uuid"], step) if step else 0
                if peer["phase"] not in _WAITING and step <= first + 1:
                    self._since_s = now_s
                    self._peers.on_progress()
        if now_s - self._since_s > self._timeout_s:
            raise TimeoutError("timed out")
