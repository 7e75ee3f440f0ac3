"""The phase that a rank is in, for the event log, the hang detector and the ledger."""

from __future__ import annotations

import time
from collections import defaultdict

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness.phase_file import PhaseFile
from torchtitan_rl_ft.journal.client import LiveBeats
from torchtitan_rl_ft.trainer.train_state import TrainState


class PhaseClock:
    """Announces each phase and measures the time spent in it."""

    def __init__(
        self, state: TrainState, events: EventSink, file: PhaseFile, heartbeat: LiveBeats
    ) -> None:
        self.state, self.phase = state, "starting"
        self._events, self._file, self.heartbeat = events, file, heartbeat
        self._since_s = time.monotonic()
        self._seconds: defaultdict[str, float] = defaultdict(float)
        self._parts: defaultdict[str, float] = defaultdict(float)

    def enter(self, phase: str) -> None:
        """Enter a phase of the next step. Entering the current phase again reports progress."""
        step = self.state.step + 1
        self._file.enter(phase, step)
        if phase != self.phase:
            self._count_time()
            self.phase = phase
            ev.emit(self._events, ev.Phase, phase=phase, step=step)
        self.heartbeat.update(self.state.version, phase)

    def set_apart(self, name: str, seconds: float) -> None:
        """Count the last `seconds` under `name`. The phase and its time limit go on."""
        self._since_s += seconds
        self._seconds[name] += seconds

    def count_part(self, name: str, seconds: float) -> None:
        """Add `seconds` to a kind of work, whose time also stays in that of its phases."""
        self._parts[name] += seconds

    def count_phase_so_far(self, name: str) -> None:
        """Call `count_part` for the time since the current phase began."""
        self.count_part(name, time.monotonic() - self._since_s)

    def part_metrics(self) -> dict[str, float]:
        """Return the seconds of each part since the last call, as metrics."""
        parts, self._parts = self._parts, defaultdict(float)
        return {f"perf/{name}_s": seconds for name, seconds in parts.items()}

    def lap(self) -> dict[str, float]:
        """Seconds per phase since the last call, including the current phase."""
        self._count_time()
        seconds, self._seconds = self._seconds, defaultdict(float)
        return seconds

    def _count_time(self) -> None:
        now_s = time.monotonic()
        self._seconds[self.phase] += now_s - self._since_s
        self._since_s = now_s
