"""Finds the tools that have failed in every one of many calls in a row."""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import astuple, dataclass
from pathlib import Path

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.task.plugins.failures import Failure

logger = logging.getLogger(__name__)

NEVER_SUCCEEDS_CALLS = 32
"""A tool that has failed this many times without a single success counts as broken. So does one
that has worked, after as many failures in a row as have given this many successes before."""

FAILING_STEPS = 3
"""The failures of a tool that has worked must also span this many training steps. The last episodes
of one step may all be repeating a wrong call."""


@dataclass
class _Tally:
    successes: int = 0
    calls: int = 0
    """Up to the last success."""

    failures: int = 0
    steps: int = 0
    """Since the last success: the failed calls, and the training steps that have had one."""

    failed_at: int = -1

    def add(self, has_failed: bool, step: int) -> None:
        if has_failed:
            self.steps += not self.failures or step != self.failed_at
            self.failures, self.failed_at = self.failures + 1, step
        else:
            self.successes, self.calls = self.successes + 1, self.calls + self.failures + 1
            self.failures = self.steps = 0

    @property
    def is_broken(self) -> bool:
        if not self.successes:
            return self.failures >= NEVER_SUCCEEDS_CALLS
        expected = self.failures * self.successes / self.calls
        return expected >= NEVER_SUCCEEDS_CALLS and self.steps >= FAILING_STEPS


class ToolRecord:
    """Counts each tool's successes and failures.

    Args:
        warn: Shows a warning to the user.
        checks: The value of `rl.check_reward`. Without it, no tool counts as broken.
        step: Returns the last committed training step.
    """

    def __init__(self, warn: Callable[[str], None], checks: bool, step: Callable[[], int]) -> None:
        self._warn, self._checks, self._step, self._once = warn, checks, step, Once()
        self._tallies: dict[str, _Tally] = {}
        self._file: Path | None = None
        self._fingerprint = ""
        self._saved: object = None

    def keep_in(self, file: Path, fingerprint: str) -> None:
        """Store the counts in `file`, and load those of the same code. A restart then neither
        trains on a broken tool again, nor forgets that one works."""
        self._file, self._fingerprint = file, fingerprint
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            stored = json.loads(file.read_bytes())
            if stored["fingerprint"] == fingerprint:
                self._tallies = {k: _Tally(*map(int, n)) for k, n in stored["tools"].items()}

    def add(self, calls: Iterable[tuple[str, Mapping[str, str] | None]]) -> Failure | None:
        """Count the calls of one step, each a tool with its failure or None. Return the step's
        failure if it has called a broken tool."""
        failed = {}
        for tool, failure in calls:
            self._tallies.setdefault(tool, _Tally()).add(failure is not None, self._step())
            if failure is not None:
                failed[tool] = failure
                self._report_first(tool, failure)
        self._save()
        for tool, failure in failed.items():
            if self._checks and (tally := self._tallies[tool]).is_broken:
                which = "calls since its last success" if tally.successes else "calls"
                error = (
                    f"the tool {tool} has failed in all of its {which}, {NEVER_SUCCEEDS_CALLS} or "
                    "more (if the model should see such errors, return them as text, or set "
                    f"rl.check_reward = false). The last {failure['error']}"
                )
                # An error reward would teach the model to avoid the tool.
                return Failure(error, failure["traceback"], blameless=True)
        return None

    def _report_first(self, tool: str, failure: Mapping[str, str]) -> None:
        if self._once.first(tool):
            logger.info("the tool %s failed:\n%s", tool, failure["traceback"])
            self._warn(
                f"the tool {tool} {failure['error']}. The model gets such errors as the result"
            )

    def _save(self) -> None:
        """Write once in a training step, at a new verdict, and at each call of an unproven tool."""
        if not (self._file and self._tallies):
            return
        verdicts = [
            (each.is_broken, -1 if each.successes else min(each.failures, NEVER_SUCCEEDS_CALLS))
            for each in self._tallies.values()
        ]
        if self._saved != (state := (self._step(), verdicts)):
            self._saved = state
            tools = {tool: astuple(tally) for tool, tally in self._tallies.items()}
            stored = {"fingerprint": self._fingerprint, "tools": tools}
            with contextlib.suppress(OSError):  # without the file, a restarted job counts anew
                self._file.parent.mkdir(exist_ok=True)
                write_atomic(self._file, json.dumps(stored).encode())
