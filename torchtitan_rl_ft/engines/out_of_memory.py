"""Finds a lack of memory in an engine's log, and the `--mem-fraction-static` that it calls for.

That fraction of a GPU holds the weights and the KV cache, and the rest is for activations. So a
failed allocation calls for a lower one, and SGLang's "Not enough memory" for a higher one.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.host.log_tail import tail
from torchtitan_rl_ft.host.memory import FAILED_ALLOCATION
from torchtitan_rl_ft.planning.engine_options import STATIC_FRACTION
from torchtitan_rl_ft.planning.memory_changes import MemoryChanges

FACTORS = (0.9, 0.85, 0.8, 0.75)
"""What each change within one step leaves of the part that was too large."""

LOWEST, HIGHEST, SMALLEST_CHANGE = 0.01, 0.98, 0.002

_TAIL_BYTES = 256 * 1024  # other ranks and the server go on logging after the error
_NO_CACHE = r"Error: (Not enough (GPU )?memory|.*([Ii]ncrease|Raise) --mem-fraction-static)"


@dataclass(frozen=True)
class Shortage:
    error: str
    of_cache: bool = False
    """The fraction is too low."""
    needed: float = 0.0
    """The fraction that the weights alone take, if SGLang has said so."""
    at_work: bool = False
    """The engine had started and taken its weights."""


def shortage_in(logs: Iterable[Path]) -> Shortage | None:
    for line in (line for log in logs for line in _last_errors(log)):
        if found := re.search(_NO_CACHE, line):
            needed = re.search(r"--mem-fraction-static above (\d\.\d+)", line)
            return Shortage("no room for the KV cache", True, float(needed[1]) if needed else 0.0)
        if found := re.search(FAILED_ALLOCATION, line):
            return Shortage(found[0])
    return None


def _last_errors(log: Path) -> list[str]:
    """Those that ended a worker, or else those since the last batch, as of a failed update."""
    earlier, _, fatal = tail(log, _TAIL_BYTES).partition("hit an exception")
    text = fatal or re.split("Prefill batch|Decode batch", earlier)[-1]
    return [
        line
        for line in text.splitlines()
        if re.search("Error: |Exception: |[Ff]ail(ed to|ure)", line)
    ]


@dataclass(frozen=True)
class Fraction:
    mem_fraction_static: float


class StaticFraction:
    """The search for the fraction of one group of engines, on one kind of GPU."""

    def __init__(self, changes: MemoryChanges[Fraction], configured: float, floor: float) -> None:
        """Below `floor`, the cache cannot hold the longest sample, which SGLang would cut short."""
        self.configured = self.value = self._recalled = configured
        self._changes, self._floor = changes, floor
        self._too_low, self._too_high = 0.0, 1.0
        self._first_at_work = 0.0  # the fraction of the first engine that ran out at work

    def recall(self) -> str:
        """Take over the run's earlier change, and return a warning if there is one."""
        self.value = min((f.mem_fraction_static for f in self._changes.read()), default=self.value)
        self._recalled = self.value
        if self.value == self.configured:
            return ""
        return (
            f"engines use {STATIC_FRACTION}={self.value} instead of {self.configured}, because "
            f"they ran out of memory earlier in this run; remove {self._changes.folder} to undo it"
        )

    def adapt(self, failed: float, shortage: Shortage, tries: int) -> tuple[bool, str]:
        """Like `EngineCommands.adapt`, for an engine that ran with the fraction `failed`. Another
        engine may have changed it since."""
        if shortage.at_work and not self._first_at_work:
            self._first_at_work = failed
        changed = tries < len(FACTORS) and (failed != self.value or self._change(shortage, tries))
        with contextlib.suppress(OSError):  # a resume then repeats the search
            self._changes.write("engines", Fraction(self.value if changed else self._recalled))
        if changed:
            return True, f"restarting it with {STATIC_FRACTION}={self.value} instead of {failed}"
        if self._first_at_work:  # the cause may be one prompt, which must not cost the cache
            self.value, self._too_high = self._first_at_work, 1.0
        return False, (
            f"no {STATIC_FRACTION} is left to try after {failed}; free the GPU of other processes, "
            "or raise --tp-size or lower --max-running-requests in rollout.engine_args"
        )

    def _change(self, shortage: Shortage, tries: int) -> bool:
        if shortage.of_cache:
            low = self._too_low = max(self.value, shortage.needed)
            wanted = low + max(0.05, (1 - low) * (1 - FACTORS[tries]))
            wanted = min(max(wanted, self._floor), (low + self._too_high) / 2, HIGHEST)
        else:
            high = self._too_high = self.value
            wanted = max(high * FACTORS[tries], (self._too_low + high) / 2, self._floor)
        if not self._too_low + SMALLEST_CHANGE <= wanted <= self._too_high - SMALLEST_CHANGE:
            return False
        self.value = round(wanted, 3)
        return True
