"""Drives the smoke test's job with the commands that a user would type."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.metric_rows import Row, committed_rows, read_metrics
from torchtitan_rl_ft.base.events.types import Commit, Exit, TypedEvent, decode_line
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.host.log_tail import last_lines
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.cli.commands.smoke.layout import BASE_FILE, WAIT_S

COMMAND = (sys.executable, "-m", "torchtitan_rl_ft")

_POLL_S = 0.1


class SmokeJobFailed(Exception):
    """The job did not do what a check waited for, so later checks cannot run."""


class SmokeJob:
    """One run in `folder`, which can be started several times."""

    def __init__(self, folder: Path, keys: Mapping[str, Any]) -> None:
        self.folder, self.run = folder, RunFolder(folder / "run")
        self.keys: dict[str, Any] = {**keys, "job.dump_folder": str(self.run.path)}
        self.console = folder / "console.log"
        self._tail = JsonlTail(self.run.events, parse=decode_line)
        self._events: list[TypedEvent] = []
        self._child: process.Child | None = None

    def start(self, keys: Mapping[str, Any] | None = None) -> None:
        flags = [
            f"--{path}={value if isinstance(value, str) else json.dumps(value)}"
            for path, value in {**self.keys, **(keys or {})}.items()
        ]
        command = [*COMMAND, "run", BASE_FILE, *flags]
        self._child = process.spawn(command, log=self.console, env=os.environ)

    def preempt(self) -> None:
        assert self._child is not None
        self._child.send(signal.SIGTERM)

    def close(self) -> None:
        """End the job and its engines, if they still run."""
        if self._child is not None and self._child.returncode is None:
            subprocess.run([*COMMAND, "stop", str(self.run.path)], capture_output=True)
            self._child.end()

    def command(self, *arguments: str) -> None:
        """Run another `torchtitan` command. Raises JobFailed."""
        done = subprocess.run([*COMMAND, *arguments], capture_output=True, text=True)
        if done.returncode:
            last = (done.stderr or done.stdout).strip().rpartition("\n")[2]
            raise SmokeJobFailed(f"`torchtitan {arguments[0]}` failed: {last}")

    def events[E: TypedEvent](self, kind: type[E], after: float = 0.0) -> list[E]:
        """The events of a kind that came after a time of the monotonic clock."""
        self._events += self._tail.read()
        return [e for e in self._events if isinstance(e, kind) and e.mono_s > after]

    def metrics(self) -> list[Row]:
        return committed_rows(read_metrics(self.run.metrics))

    def wait_event[E: TypedEvent](
        self, kind: type[E], what: str, after: float, where: Callable[[E], bool] = lambda e: True
    ) -> E:
        return self.wait(lambda: next(filter(where, self.events(kind, after)), None), what)

    def wait_commit(self, groups: int, after: float) -> Commit:
        what = f"a step of {groups} group(s)"
        return self.wait_event(Commit, what, after, lambda e: e.participants == groups)

    def wait_exit(self, expected: int) -> None:
        child = self._child
        assert child is not None
        self.wait(lambda: child.returncode == expected, f"exit code {expected}")

    def wait[T](self, find: Callable[[], T | None], what: str) -> T:
        """Poll until `find` returns something true. Raises JobFailed."""
        assert self._child is not None
        deadline = time.monotonic() + WAIT_S
        while True:
            code = self._child.returncode
            found = find()
            if found:
                return found
            if code is not None:
                raise SmokeJobFailed(
                    f"waited for {what}, but the job ended: {process.describe(code)}"
                )
            if time.monotonic() > deadline:
                raise SmokeJobFailed(f"waited {WAIT_S:g} s for {what}")
            time.sleep(_POLL_S)

    def crashes(self) -> list[Exit]:
        return [e for e in self.events(Exit) if e.phase == "fault"]

    def last_output(self) -> list[str]:
        return last_lines(self.console, 30)
