"""How many copies of its training state a replica group keeps in host memory.

`check` applies these rules to its estimates, and a trainer applies them to the free memory.
"""

from __future__ import annotations

from dataclasses import dataclass

from torchtitan_rl_ft.config.resolve import Resolved

ROOM_PER_COPY = (1.5, 3.0)
"""The free memory that one and two copies require, in multiples of the size of one."""


@dataclass(frozen=True, kw_only=True)
class CopyUses:
    """What a job needs the copy for."""

    restarts: bool = False  # as a memory snapshot
    saves: bool = False  # in the background
    steps: bool = False  # each one offloads the state, or may undo its updates

    @classmethod
    def of(cls, job: Resolved) -> CopyUses:
        keys = job.sections
        alone = not keys.fault_tolerance.enable or keys.fault_tolerance.replica_groups == 1
        return cls(
            restarts=alone and keys.recovery.memory_snapshot,
            saves=job.get("checkpoint.enable") and job.get("checkpoint.async_mode") == "async",
            steps=keys.rollout.takes_turns or keys.rl.updates_per_batch > 1,
        )

    @property
    def required(self) -> int:
        return int(self.saves or self.steps)

    @property
    def wanted(self) -> int:
        """A second copy stays whole while the first is overwritten, and is free during a save."""
        return 2 if self.restarts or (self.saves and self.steps) else self.required

    def count(self, nbytes: int, room_bytes: int) -> int:
        """The number of copies of `nbytes` on a node that has `room_bytes` free without any."""
        fitting = sum(factor * nbytes <= room_bytes for factor in ROOM_PER_COPY)
        return max(self.required, min(self.wanted, fitting))
