"""Runs `observability.on_event` for each alert, without ever holding up the job.

Checkpoints have one queue and all other alerts another, so that no fault waits for a checkpoint.
The call for the end is prepared when the job starts, and begins by itself if the supervisor is
killed.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Self

from torchtitan_rl_ft.base.events.json_text import text_of
from torchtitan_rl_ft.base.events.log import EventLog, first_line, warn
from torchtitan_rl_ft.base.events.types import Symptom
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import caller, process
from torchtitan_rl_ft.base.host.bounded_command import STOP_SIGNALS, BoundedCommand
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.config.derived.command import argv_of
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.reports.alerts.selection import Alert, end
from torchtitan_rl_ft.reports.alerts.watch import POLL_S, AlertWatch
from torchtitan_rl_ft.reports.outline import outline
from torchtitan_rl_ft.reports.redaction import Redactor

KEY = "observability.on_event"
MAX_WAITING = 100
MAX_TEXT_CHARS = 1000
WARN_EVERY_S = 600.0

GRACE_S = 5.0
"""How long the end waits for earlier alerts, and the supervisor for the end after a signal."""

_PRIVATE_ENV = ("TORCHTITAN_RL_FT_", "RAY_AUTH_", "RAY_JOB_CONFIG_", "OTEL_EXPORTER_")


class _Queue:
    """Makes one call at a time in a thread. Beyond MAX_WAITING, the oldest are dropped."""

    def __init__(self) -> None:
        self.busy = False
        self._waiting: deque[Callable[[], None]] = deque(maxlen=MAX_WAITING)
        self._lock = threading.Lock()

    def put(self, call: Callable[[], None]) -> bool:
        """Returns False if that has dropped another."""
        with self._lock:
            had_room = len(self._waiting) < MAX_WAITING
            self._waiting.append(call)
            if not self.busy:
                self.busy = True
                threading.Thread(target=self._work, name=KEY, daemon=True).start()
            return had_room

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._waiting:
                    self.busy = False
                    return
                call = self._waiting.popleft()
            call()


class Notifier:
    """A context for the main thread, whose exit is the job's end. Idle without a command."""

    def __init__(self, resolved: Resolved) -> None:
        keys = resolved.sections.observability
        self._resolved, self._timeout_s = resolved, keys.on_event_timeout_s
        self._argv: list[str] = []
        with contextlib.suppress(ValueError):  # a start check refuses it
            self._argv = argv_of(keys.on_event) if self._timeout_s > 0 else []
        self._env = {k: v for k, v in os.environ.items() if not k.startswith(_PRIVATE_ENV)}
        self._redact, self._folder = Redactor(), resolved.run_folder.path
        self._checkpoints, self._others = _Queue(), _Queue()
        self._events: EventLog | None = None
        self._watch: AlertWatch | None = None
        self._outcome: tuple[int | None, str] = None, "the supervisor was killed"
        self._ending = threading.Event()
        self._told_at_start = False
        self._warned_s, self._problem = -WARN_EVERY_S, ""
        self._lock = threading.RLock()  # for the following
        self._commands: set[BoundedCommand] = set()
        self._for_end: BoundedCommand | None = None
        self._alerts = self._delivered = 0
        self._closed = False

    def __enter__(self) -> Self:
        if self._argv:
            self._prepare_end()
            threading.Thread(target=self._keep_ready, name=KEY, daemon=True).start()
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if isinstance(error, ConfigError):
            self.set_outcome(error.exit_code, "; ".join(map(first_line, error.problems)))
        elif isinstance(error, KeyboardInterrupt):
            self.set_outcome(ExitCode.INTERRUPTED, "stopped by SIGINT")
        elif error is not None:
            self.set_outcome(ExitCode.FAILED, f"{type(error).__name__}: {error}")
        if self._argv:
            self._finish()

    def follow(self, resolved: Resolved, events: EventLog, secret: str) -> None:
        """Send the job's alerts until `events` is closed. Call this before its first event."""
        if self._argv:
            self._resolved, self._redact, self._events = resolved, Redactor(secret), events
            self._watch = AlertWatch(resolved, self.send, self._warn)
            events.listen(self._watch)

    def set_outcome(self, exit_code: int, cause: str) -> None:
        """The job is over, so further warnings go to the terminal instead of the event log."""
        self._outcome, self._events = (exit_code, cause), None
        caller.report(cause=cause)

    def processes(self) -> set[ProcessId]:
        """Those of the calls, which the job's clean-up must leave alone."""
        with self._lock:
            keepers = [command.keeper for command in self._commands]
        return {*keepers, *process.descendants_of(keepers)} if keepers else set()

    def send(self, alert: Alert) -> None:
        if alert.data.get("symptom") == Symptom.STORAGE:
            known, self._told_at_start = self._told_at_start, alert.step is None
            if known:  # a fault during the start gets its record later
                return
        self._put(self._checkpoints if alert.event == "checkpoint" else self._others, alert)

    def _put(self, queue: _Queue, alert: Alert, command: BoundedCommand | None = None) -> None:
        line = self._line(alert)
        with self._lock:
            self._alerts += 1
        if not queue.put(lambda: self._call(line, command)):
            self._warn(f"is too slow: {MAX_WAITING} events wait, so the oldest are dropped")

    def _line(self, alert: Alert) -> bytes:
        fields: dict[str, Any] = asdict(alert) | {
            "run": self._folder.name,
            "folder": str(self._folder),
            "host": socket.gethostname(),
            "wall_s": time.time(),
            "total_steps": self._resolved.get("training.steps"),
        }
        texts = [self._folder.name, alert.text]
        cause = alert.data.get("cause")
        if cause:
            tell = self._redact if self._resolved.get(f"{KEY}_error_texts") else outline
            texts.append(told := tell(cause))
            fields["data"] = alert.data | {"cause": told}
        fields["text"] = first_line(": ".join(filter(None, texts)))[:MAX_TEXT_CHARS]
        return text_of(fields).encode()

    def _start(self) -> BoundedCommand:
        """The caller holds the lock. Raises OSError."""
        self._commands.add(command := BoundedCommand(self._argv, self._env, self._timeout_s))
        return command

    def _call(self, line: bytes, command: BoundedCommand | None) -> None:
        try:
            with self._lock:
                if self._closed:
                    return
                command = command or self._start()
            problem = command.run(line)
        except OSError as e:
            problem = f"cannot be started: {e}"
        with self._lock:
            self._commands -= {command}
            self._delivered += not problem
        if problem and not self._closed:
            self._warn(problem)

    def _warn(self, problem: str) -> None:
        self._problem, now_s = first_line(self._redact(problem))[:300], time.monotonic()
        events = self._events
        if events is not None and now_s - self._warned_s >= WARN_EVERY_S:
            self._warned_s, cause = now_s, f"{KEY} {self._problem}"
            # Storage may block the write, just when the next alert is about that.
            threading.Thread(target=warn, args=(events, cause), daemon=True).start()

    # The end ----------------------------------------------------------------------------

    def _end(self) -> Alert:
        step, faults = (self._watch.step, self._watch.faults) if self._watch else (None, None)
        return end(*self._outcome, step, faults)

    def _keep_ready(self) -> None:
        while not self._ending.wait(POLL_S):
            self._prepare_end()
            if self._watch is not None:
                self._watch.check_reads()

    def _prepare_end(self) -> None:
        """Keep a call waiting, with what it must say if this process is killed now."""
        with self._lock, contextlib.suppress(OSError):  # the next poll retries
            if self._ending.is_set():
                return
            if self._for_end is None or not self._for_end.keeper.alive():
                self._commands -= {self._for_end}
                self._for_end = self._start()
            self._for_end.set_input(self._line(self._end()))

    def _finish(self) -> None:
        """Report the end, and wait for all calls. A signal shortens the wait, and does not change
        the job's exit code."""
        began_s, last = time.monotonic(), _Queue()
        limits_s = [began_s + self._timeout_s + 2 * GRACE_S]
        signals = [s for s in STOP_SIGNALS if signal.getsignal(s) is not signal.SIG_IGN]

        def hurry(*_: object) -> None:
            limits_s.append(time.monotonic() + GRACE_S)

        def wait(give_up: Callable[[], bool]) -> None:
            while (self._checkpoints.busy or self._others.busy or last.busy) and not give_up():
                time.sleep(0.02)

        handlers = {signum: signal.signal(signum, hurry) for signum in signals}
        wait(lambda: len(limits_s) > 1 or time.monotonic() > began_s + GRACE_S)
        with self._lock:
            self._prepare_end()
            self._ending.set()
        self._put(last, self._end(), self._for_end)
        wait(lambda: time.monotonic() > min(limits_s))
        with self._lock:
            self._closed = True
            for command in self._commands:
                command.kill()
        for signum, handler in handlers.items():
            signal.signal(signum, handler)
        missed = self._alerts - self._delivered
        if missed:
            problem = self._problem or "was still running when the job ended"
            with contextlib.suppress(OSError):  # the terminal may be gone
                count = f"{missed} of {self._alerts} events were affected"
                print(f"torchtitan: warning: {KEY} {problem} ({count})", file=sys.stderr)
