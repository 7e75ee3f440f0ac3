"""Finds a lack of memory in an engine's log, and the `--mem-fraction-static` that it calls for.

That fraction of a GPU holds the weights and the KV cache, and the rest is for activations. So a
failed allocation calls for a lower one, and SGLang's "Not enough memory" for a higher one.
The cause may pass, so a later start tries the configured fraction again.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from torchtitan_rl_ft.base.host.log_tail import tail
from torchtitan_rl_ft.base.host.memory import FAILED_ALLOCATION
from torchtitan_rl_ft.config.planning.engine_options import STATIC_FRACTION
from torchtitan_rl_ft.config.planning.memory_changes import (
    PAYBACK,
    MemoryChanges,
    hold_s,
    lost_since,
)

FACTORS = (0.9, 0.85, 0.8, 0.75)
"""What each change within one step leaves of the part that was too large."""

LOWEST, HIGHEST, SMALLEST_CHANGE = 0.01, 0.98, 0.002

MAX_SKIPS = 64
"""Each failed try doubles the number of starts that make none, up to this."""

_TAIL_BYTES = 256 * 1024  # other ranks and the server go on logging after the error
_NO_CACHE = r"Error: (Not enough (GPU )?memory|.*([Ii]ncrease|Raise) --mem-fraction-static)"
_SAVER_EXITS = r"\[torch_memory_saver\.cpp\] \w+ error: .*"  # without a traceback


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
        found = re.search(_NO_CACHE, line)
        if found:
            needed = re.search(r"--mem-fraction-static above (\d\.\d+)", line)
            return Shortage("no room for the KV cache", True, float(needed[1]) if needed else 0.0)
        found = re.search(FAILED_ALLOCATION, line)
        if found:
            return Shortage(found[0])
    return None


def _last_errors(log: Path) -> list[str]:
    """Those that ended a worker, or else those since the last batch, as of a failed update."""
    whole = tail(log, _TAIL_BYTES)
    earlier, _, fatal = whole.partition("hit an exception")
    text = fatal or re.split("Prefill batch|Decode batch", earlier)[-1]
    return re.findall(_SAVER_EXITS, whole) + [
        line
        for line in text.splitlines()
        if re.search("Error: |Exception: |[Ff]ail(ed to|ure)", line)
    ]


@dataclass(frozen=True)
class Fraction:
    """The record in `memory/`. Times are on the wall clock."""

    mem_fraction_static: float
    works: bool = False  # an engine has started since the last failure
    before: float = 0.0  # during a try of the configured fraction: what to go back to
    failed_tries: int = 0  # in a row
    lost_since_s: float = 0.0  # from a failed try until an engine has started
    cost_s: float = 0.0  # of the last failed try
    next_try_s: float = 0.0
    skips: int = 0  # the starts that must pass as well, since a job may have stopped meanwhile


class StaticFraction:
    """The search for the fraction of one group of engines, on one kind of GPU."""

    def __init__(self, changes: MemoryChanges[Fraction], configured: float, floor: float) -> None:
        """Below `floor`, the cache cannot hold the longest sample, which SGLang would cut short."""
        self.configured = self.value = self._recalled = configured
        self._changes, self._floor = changes, floor
        self._record = Fraction(configured)
        self._too_low, self._too_high = 0.0, 1.0
        self._first_at_work = 0.0  # the fraction of the first engine that ran out at work

    def recall(self) -> str:
        """Take over the run's earlier change, and return a warning if there is one."""
        self._record = next(iter(self._changes.read()), self._record)
        self.value = self._recalled = self._record.mem_fraction_static
        if self.value == self.configured:
            return ""
        return (
            f"engines use {STATIC_FRACTION}={self.value} instead of {self.configured}, because "
            "they ran out of memory earlier in this run; a later start tries that value again"
        )

    def try_configured(self) -> str:
        """Call it for a start that no lack of memory has caused. Returns a warning if that start
        and the later ones go back to the configured fraction."""
        record = self._record
        if self.value == self.configured or not record.works:
            return ""
        if record.skips or time.time() < record.next_try_s:
            self._store(replace(record, skips=max(0, record.skips - 1)))
            return ""
        before, self.value, self._recalled = self.value, self.configured, self.configured
        self._too_low, self._too_high, self._first_at_work = 0.0, 1.0, 0.0
        self._store(replace(record, mem_fraction_static=self.value, before=before))
        return (
            f"memory may be back: engines start with {STATIC_FRACTION}={self.value} again, instead "
            f"of the {before} that a lack of memory earlier in this run called for"
        )

    def started(self, fraction: float) -> None:
        """An engine is up with `fraction`."""
        record, now_s = self._record, time.time()
        unchanged = self.value == self.configured and record == Fraction(self.configured)
        if fraction != self.value or record.works or unchanged:
            return
        if record.lost_since_s:
            cost_s = lost_since(record.lost_since_s, now_s)
            next_try_s = now_s + hold_s(cost_s, record.failed_tries)
            record = replace(record, lost_since_s=0.0, cost_s=cost_s, next_try_s=next_try_s)
        self._store(replace(record, mem_fraction_static=self.value, works=True))

    def adapt(
        self, failed: float, shortage: Shortage, tries: int, lived_s: float = 0.0
    ) -> tuple[bool, str]:
        """Like `EngineCommands.adapt`, for an engine that ran with the fraction `failed` for
        `lived_s`. Another engine may have changed it since."""
        went_back = self._end_try(shortage, lived_s) and failed != self.value
        if shortage.at_work and not self._first_at_work:
            self._first_at_work = failed
        changed = went_back or (
            tries < len(FACTORS) and (failed != self.value or self._change(shortage, tries))
        )
        kept = self.value if changed else self._recalled
        self._store(replace(self._record, mem_fraction_static=kept, works=False))
        if changed:
            return True, f"restarting it with {STATIC_FRACTION}={self.value} instead of {failed}"
        if self._first_at_work:  # the cause may be one prompt, which must not cost the cache
            self.value, self._too_high = self._first_at_work, 1.0
        return False, (
            f"no {STATIC_FRACTION} is left to try after {failed}; free the GPU of other processes, "
            "or raise --tp-size or lower --max-running-requests in rollout.engine_args"
        )

    def _end_try(self, shortage: Shortage, lived_s: float) -> bool:
        """Returns whether the engines go back to the fraction that they had before a try."""
        record, self._record = self._record, replace(self._record, before=0.0)
        if not record.before or shortage.of_cache != (record.before > self.value):
            return False
        lasted = shortage.at_work and lived_s > PAYBACK * record.cost_s
        failed_tries = 1 if lasted else record.failed_tries + 1
        self._record = replace(
            self._record,
            failed_tries=failed_tries,
            lost_since_s=time.time() - (0.0 if shortage.at_work else lived_s),
            skips=min(2 ** (failed_tries - 1), MAX_SKIPS),
        )
        self._too_low, self._too_high = (
            (self.value, 1.0) if shortage.of_cache else (0.0, self.value)
        )
        self.value = record.before
        return True

    def _store(self, record: Fraction) -> None:
        self._record = record
        with contextlib.suppress(OSError):  # a resume then repeats the search
            self._changes.write("engines", record)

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
