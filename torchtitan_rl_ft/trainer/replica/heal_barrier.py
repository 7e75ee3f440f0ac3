"""Keeps the members of a quorum together while some of them heal.

A large state takes longer to fetch than a collective may wait. Without a barrier, the others would
refuse the step and train on, and the joiner would be behind again whenever its transfer ended.

The barrier is a series of all-reduces that count the members that are still healing. A joiner takes
part in one as its bytes arrive, so the collective's timeout limits a stall and not the transfer.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import torch

from torchtitan_rl_ft.trainer.replica.process_group import InterruptibleGroup

MAX_INTERVAL_S = 1.0
ROUNDS_PER_TIMEOUT = 4


class HealBarrier:
    """A failure goes to the process group's `errored`, and ends the wait but not the transfer."""

    def __init__(
        self,
        group: InterruptibleGroup,
        device: torch.device,
        timeout_s: float,
        on_round: Callable[[], None],
    ) -> None:
        """`on_round` is called each time that a heal is seen to advance."""
        self._group, self._device, self._on_round = group, device, on_round
        self._interval_s = min(MAX_INTERVAL_S, timeout_s / ROUNDS_PER_TIMEOUT)
        self._due_s: float | None = None

    def report_progress(self) -> None:
        """Called by a joiner whenever bytes arrive."""
        if self._due_s is None:
            self._due_s = time.monotonic() + self._interval_s
        elif time.monotonic() >= self._due_s:
            self._anyone_heals(healing=True)
            self._on_round()
            self._due_s = None

    def wait(self) -> None:
        """Called by every member that holds the quorum's state. Returns once all do."""
        self._due_s = None
        while self._anyone_heals(healing=False):
            self._on_round()

    def _anyone_heals(self, *, healing: bool) -> bool:
        count = torch.tensor([float(healing)], device=self._device)
        self._group.start_all_reduce(count)()
        return self._group.errored() is None and bool(count)
