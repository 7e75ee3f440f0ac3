"""Writes the files of `responses/`, and keeps them within their size limit."""

from __future__ import annotations

import bisect
import re
import time
from collections.abc import Iterable
from itertools import islice
from pathlib import Path

import msgspec

from torchtitan_rl_ft.events.json_text import text_of
from torchtitan_rl_ft.reports.responses import KeptResponse, dropped_file, kept_steps, step_file
from torchtitan_rl_ft.run_folder import RunFolder

MB = 2**20
EARLY_STEPS = 5

REST_BYTES = 2**15
REST_S = 0.004
"""Decoding holds the GIL. Without rests, the event loop waits for it after each system call."""

FEWEST_SHARES = 16
MOST_SHARES = 128
"""A run's steps share the limit equally, within these bounds."""

_LINE_BREAKS = re.compile("\x85|\u2028|\u2029".encode())
"""JSON allows them in a string, but `str.splitlines` would break the line."""


class ResponseFiles:
    """For one thread. The constructor and the methods raise OSError."""

    def __init__(self, folder: RunFolder, limit_mb: float, total_steps: int = MOST_SHARES) -> None:
        self._folder = folder
        self._limit = limit_mb * MB
        shares = min(max(total_steps, FEWEST_SHARES), MOST_SHARES)
        self._step_bytes = max(self._limit / shares, min(self._limit / 4, 2 * MB))
        self.max_chars = int(min(max(500, self._step_bytes / 8), MB))
        """The longest text that leaves room for several others."""
        self._sizes = {n: step_file(folder, n).stat().st_size for n in kept_steps(folder)}
        self._by_worth = sorted(self._sizes, key=_worth)
        dropped = dropped_file(folder)
        self._dropped_bytes = dropped.stat().st_size if dropped.exists() else 0

    def write_step(self, step: int, responses: Iterable[KeptResponse]) -> None:
        """Make `step` the newest. As in `metrics.jsonl`, that undoes all later ones."""
        while True:
            newest = next(reversed(self._sizes), 0)
            if newest < step:
                break
            self._remove(newest)
        self._sizes[step] = self._write(step_file(self._folder, step), responses, self._step_bytes)
        bisect.insort(self._by_worth, step, key=_worth)
        self._thin_out()

    def write_dropped(self, responses: Iterable[KeptResponse]) -> None:
        path = dropped_file(self._folder)
        self._dropped_bytes = self._write(path, responses, self._step_bytes / 4)
        self._thin_out()

    def _thin_out(self) -> None:
        excess = sum(self._sizes.values()) + self._dropped_bytes - self._limit
        while excess > 0 and len(self._sizes) > 2:
            early = min(EARLY_STEPS, 1 + len(self._sizes) // 4)
            spared = {*islice(self._sizes, early), next(reversed(self._sizes))}
            least_useful = next(step for step in self._by_worth if step not in spared)
            excess -= self._remove(least_useful)

    def _remove(self, step: int) -> int:
        step_file(self._folder, step).unlink(missing_ok=True)
        self._by_worth.remove(step)
        return self._sizes.pop(step)

    def _write(self, path: Path, responses: Iterable[KeptResponse], limit: float) -> int:
        """Write as many as fit, but at least two. `write_atomic` could pause the job."""
        path.parent.mkdir(exist_ok=True)
        partial = path.with_name(".partial")
        size = 0
        try:
            with open(partial, "wb", buffering=MB // 8) as file:
                for i, line in enumerate(map(_line, responses)):
                    if i >= 2 and size + len(line) > limit:
                        break
                    size += file.write(line)
                    if size % REST_BYTES < len(line):
                        time.sleep(REST_S)
            partial.replace(path)
        except OSError:
            partial.unlink(missing_ok=True)
            raise
        return size


def _worth(step: int) -> tuple[int, int]:
    """Odd steps go first, then every other one of the rest, and so on; the late ones before the
    early ones."""
    return step & -step, -step


def _line(response: KeptResponse) -> bytes:
    try:
        line = msgspec.json.encode(response)
        if line.isascii() or not _LINE_BREAKS.search(line):
            return line + b"\n"
    except UnicodeEncodeError:  # a lone surrogate
        pass
    return text_of(msgspec.to_builtins(response), compact=True).encode() + b"\n"
