"""One time axis for all run segments: microseconds since the first event of the run."""

from __future__ import annotations

from torchtitan_rl_ft.base.events.history import WALL_JUMP_S
from torchtitan_rl_ft.base.events.types import TypedEvent
from torchtitan_rl_ft.base.host.terminal import duration

REBOOT_S = 5.0
"""If the monotonic clock goes back by more while the wall clock does not, the host rebooted."""


class Timeline:
    """Follows the monotonic clock. Across a reboot, the wall clock gives the length of the gap."""

    def __init__(self) -> None:
        self._shift_s = 0.0  # from the monotonic clock to the axis
        self._newest: TypedEvent | None = None
        self._drift_s = 0.0  # wall clock minus monotonic clock
        self.clocks = 1
        self.wall_jumps = 0

    def us(self, mono_s: float) -> int:
        """Place a time of the current monotonic clock on the axis."""
        return max(0, round((mono_s + self._shift_s) * 1e6))

    def rebooted(self, event: TypedEvent) -> bool:
        """Whether the next event comes from a new monotonic clock."""
        if self._newest is None:
            return False
        back_s = self._newest.mono_s - event.mono_s
        return back_s > REBOOT_S and event.wall_s - self._newest.wall_s > REBOOT_S - back_s

    def add(self, event: TypedEvent) -> str | None:
        """Take the next event in file order. Returns a note if one of its clocks jumped."""
        newest, drift_s = self._newest, event.wall_s - event.mono_s
        if newest is None:
            self._newest, self._shift_s, self._drift_s = event, -event.mono_s, drift_s
            return None
        if self.rebooted(event):
            gap_s = max(0.0, event.wall_s - newest.wall_s)
            self._shift_s += newest.mono_s - event.mono_s + gap_s
            self._newest, self._drift_s = event, drift_s
            self.clocks += 1
            return f"the monotonic clock restarted, {duration(gap_s, 1)} later by the wall clock"
        if event.mono_s > newest.mono_s:
            self._newest = event
        jump_s = drift_s - self._drift_s
        if abs(jump_s) <= WALL_JUMP_S:
            return None
        self._drift_s = drift_s
        self.wall_jumps += 1
        return f"the wall clock jumped by {jump_s:+.1f} s"
