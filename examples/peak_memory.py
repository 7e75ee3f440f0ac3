"""Measures the peak memory of everything that this process starts."""

import contextlib
import re
import threading
from pathlib import Path

import psutil


class PeakMemory:
    """While the context lasts, samples the proportional set size of all processes below this one,
    plus the growth of the host's shared memory, which holds weights and memory snapshots."""

    def __init__(self, interval_s: float = 1.0) -> None:
        self.bytes = 0
        self._interval_s = interval_s
        self._shared_before = psutil.virtual_memory().shared
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._sample, daemon=True)

    def __enter__(self) -> "PeakMemory":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def _sample(self) -> None:
        while not self._over.wait(self._interval_s):
            shared = psutil.virtual_memory().shared - self._shared_before
            self.bytes = max(self.bytes, _process_memory() + shared)


def _process_memory() -> int:
    """Proportional set size of all processes below this one, without shared memory."""
    total = 0
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(OSError, KeyError):  # it has ended
            text = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
            kib = dict(re.findall(r"(\w+): +(\d+) kB", text))
            total += 1024 * (int(kib["Pss"]) - int(kib["Pss_Shmem"]))
    return total
