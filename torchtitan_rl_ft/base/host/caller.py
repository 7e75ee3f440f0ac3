"""Reports a job's state to the program that started it with `torchtitan_rl_ft.run`.

The run folder cannot do this: until the job starts, or if the storage fails, it still describes an
earlier job.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
from typing import Any, TypedDict, Unpack

ENDED_SIGNAL = signal.SIGURG
"""Tells the caller that the job has ended. A process ignores it by default."""


class JobState(TypedDict, total=False):
    run_folder: str
    started: bool  # the run folder's last run segment belongs to this job
    was_complete: bool  # the run left this job nothing to do
    saving: bool  # a signal has asked the job to save and exit
    cause: str  # why the job ends
    detail: list[str]  # further lines, such as the end of a log
    problems: list[str]  # of the ConfigError that refused the job
    found: dict[str, Any]  # what `preview` or `eval` prints with --json
    exit_code: int


reported = JobState()
_pipe: int | None = None


def connect(pipe: int) -> None:
    global _pipe
    _pipe = pipe


def report(**state: Unpack[JobState]) -> None:
    """Send these fields as a JSON line. Does nothing without a caller, or after its death."""
    if _pipe is not None:
        reported.update(state)
        data = json.dumps(state).encode() + b"\n"
        with contextlib.suppress(BrokenPipeError):
            while data:
                data = data[os.write(_pipe, data) :]
