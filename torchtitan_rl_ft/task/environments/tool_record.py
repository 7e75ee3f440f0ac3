"""Finds the tools that have failed in every one of many calls."""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.task.plugins.failures import Failure

logger = logging.getLogger(__name__)

NEVER_SUCCEEDS_CALLS = 32
"""A tool that has failed this many times without a single success counts as broken."""


class ToolRecord:
    """Counts each tool's failures until its first success.

    Args:
        warn: Shows a warning to the user.
        checks: The value of `rl.check_reward`. Without it, no tool counts as broken.
    """

    def __init__(self, warn: Callable[[str], None], checks: bool) -> None:
        self._warn, self._checks, self._once = warn, checks, Once()
        self._failures: dict[str, int | None] = {}
        """By tool. None once it has succeeded."""
        self._file: Path | None = None
        self._fingerprint = ""

    def keep_in(self, file: Path, fingerprint: str) -> None:
        """Store the counts in `file`, and load those of the same code. A restart then neither
        trains on a broken tool again, nor forgets that one works."""
        self._file, self._fingerprint = file, fingerprint
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            stored = json.loads(file.read_bytes())
            if stored["fingerprint"] == fingerprint:
                self._failures = {k: n and int(n) for k, n in stored["failures"].items()}

    def add(self, calls: Iterable[tuple[str, Mapping[str, str] | None]]) -> Failure | None:
        """Count the calls of one step, each a tool with its failure or None. Return the step's
        failure if it has called a broken tool."""
        before, failed = dict(self._failures), {}
        for tool, failure in calls:
            count = self._failures.get(tool, 0)
            if failure is None or count is None:
                self._failures[tool] = None
            else:
                self._failures[tool] = min(count + 1, NEVER_SUCCEEDS_CALLS)
            if failure is not None:
                failed[tool] = failure
                self._report_first(tool, failure)
        if self._failures != before:
            self._save()
        for tool, failure in failed.items():
            if self._checks and self._failures[tool] == NEVER_SUCCEEDS_CALLS:
                error = (
                    f"the tool {tool} has failed in all of its calls, {NEVER_SUCCEEDS_CALLS} or "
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
        if self._file:
            stored = {"fingerprint": self._fingerprint, "failures": self._failures}
            with contextlib.suppress(OSError):  # without the file, a restarted job counts anew
                self._file.parent.mkdir(exist_ok=True)
                write_atomic(self._file, json.dumps(stored).encode())
