"""Whether a group that becomes ready in the middle of a step takes its share of that step.

It needs a heal and one whole pass. The others can repeat their own shares in that time, so they
lose nothing by starting over. There are two ways to finish the step, and the faster one is taken:

* The ledger *recalls* the groups at work. They stop after a micro-batch and refuse the attempt, and
  the next quorum has the newcomer.
* They finish without it. If their attempt has lost a member, the newcomer *sits out* the retry, in
  which they divide the lost share.

None of this affects safety, so a restarted ledger starts with no state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from statistics import median_low
from typing import Any

from torchtitan_rl_ft.journal.members import Members
from torchtitan_rl_ft.journal.messages import HEARTBEAT_S

RECENT_STEPS = 3  # their median ignores one that was computed twice


@dataclass
class _Attempt:
    batch_id: int
    quorum_id: int
    participants: int
    keeps_gradients: bool
    began_s: float  # of the work that counts towards it
    members: set[str] = field(default_factory=set)
    at_work: set[str] = field(default_factory=set)
    recalled: set[str] = field(default_factory=set)


class LateShares:
    def __init__(
        self,
        members: Members,
        min_groups: int,
        join_timeout_s: float,
        on_recall: Callable[[float], None],
    ) -> None:
        """`on_recall` gets the seconds that a recalled group may take to stop."""
        self._members, self._clock, self._on_recall = members, members.clock, on_recall
        self._min_groups, self._join_timeout_s = min_groups, join_timeout_s
        self._attempt: _Attempt | None = None
        self._recalled_batch: int | None = None  # once each, in case the newcomer keeps failing
        self._batches_s: deque[float] = deque(maxlen=RECENT_STEPS)  # on one group alone
        self._micro_batch_s = self._heal_s = 0.0

    def begins(
        self, uuid: str, batch_id: int, quorum_id: int, participants: int, keeps_gradients: bool
    ) -> None:
        """The member starts its pass."""
        last = attempt = self._attempt
        if attempt is None or (attempt.batch_id, attempt.quorum_id) != (batch_id, quorum_id):
            attempt = _Attempt(batch_id, quorum_id, participants, keeps_gradients, self._clock())
            if last and keeps_gradients and last.batch_id == batch_id != self._recalled_batch:
                attempt.began_s = last.began_s
        self._attempt = attempt
        attempt.members.add(uuid)
        attempt.at_work.add(uuid)

    def committed(self, participants: int, metrics: Mapping[str, Any]) -> None:
        self._attempt, pass_s = None, metrics.get("time/forward_backward_s") or 0.0
        self._batches_s.append(participants * pass_s)
        self._micro_batch_s = pass_s / (metrics.get("perf/rank_micro_batches") or 1)

    def healed(self, metrics: Mapping[str, Any]) -> None:
        """Learn from a joiner's first commit. Until then, a heal is assumed to take no time."""
        self._heal_s = sum(metrics.get(f"time/{p}_s") or 0.0 for p in ("quorum", "take_device"))

    def is_recalled(self, uuid: str) -> bool:
        return self._attempt is not None and uuid in self._attempt.recalled

    def admits(self, uuid: str, batch_id: int) -> bool:
        """Whether a member that waits for this batch is wanted in the next quorum. Recalls the
        groups at work if that is faster."""
        attempt = self._attempt
        if attempt is None:
            return True
        attempt.at_work.discard(uuid)
        attempt.recalled.discard(uuid)
        if (
            uuid in attempt.members
            or batch_id != attempt.batch_id
            or batch_id == self._recalled_batch
        ):
            return True
        living = self._members.living()
        survivors = attempt.members & living
        if not survivors or len(attempt.members) < attempt.participants:
            return True
        gain_s = self._gain_s(attempt, len(survivors), len(living))
        if survivors == attempt.members:
            if gain_s > 0:
                self._recall(attempt)
            return True
        # The lighthouse needs a majority of the live groups, and waits a while for the rest.
        enough = len(survivors) >= self._min_groups and 2 * len(survivors) > len(living)
        if enough and attempt.keeps_gradients and gain_s + self._join_timeout_s < 0:
            return False
        self._recall(attempt)
        return True

    @property
    def _stop_s(self) -> float:
        return HEARTBEAT_S + self._micro_batch_s

    def _gain_s(self, attempt: _Attempt, survivors: int, groups: int) -> float:
        """How much sooner the step ends if `groups` start it over than with only the survivors."""
        batch_s = median_low(self._batches_s or [0.0])
        share_s = batch_s / attempt.participants
        left_s = max(0.0, share_s - (self._clock() - attempt.began_s))
        without_s = left_s + batch_s / survivors - share_s
        return without_s - (min(left_s, self._stop_s) + self._heal_s + batch_s / groups)

    def _recall(self, attempt: _Attempt) -> None:
        self._recalled_batch, attempt.recalled = attempt.batch_id, set(attempt.at_work)
        self._on_recall(self._stop_s)
