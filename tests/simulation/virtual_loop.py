"""An event loop that jumps to its next timer."""

import asyncio
import threading
from types import SimpleNamespace


class VirtualLoop(asyncio.BaseEventLoop):
    def __init__(self):
        super().__init__()
        self.now, self.pauses = 0.0, []  # when each storage pause begins and ends
        self._selector = SimpleNamespace(select=self._skip)
        self.turn = threading.Lock()
        self.turn.acquire()

    def time(self):
        return self.now

    def paused_s(self, now_s=None):
        return sum(min(self.now, end) - start for start, end in self.pauses)

    def pause_left_s(self):
        return max(0.0, self.pauses[-1][1] - self.now) if self.pauses else 0.0

    async def run_in_executor(self, executor, function, *args):
        return function(*args)

    def _skip(self, seconds):
        self.now += seconds

    def _process_events(self, events):
        pass

    def _write_to_self(self):
        pass
