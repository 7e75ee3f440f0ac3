"""`torchtitan chaos`: inject faults into a running job, or record a run's faults as a trace."""

from __future__ import annotations

import os
import re
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import EventLog, EventSink, Kind, read_event
from torchtitan_rl_ft.base.events.nodes import on_nodes
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.stop_signal import stop_event
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.chaos import trace
from torchtitan_rl_ft.job.chaos.injection_log import InjectionLog
from torchtitan_rl_ft.job.chaos.job_faults import why_impossible
from torchtitan_rl_ft.job.chaos.plan import Fault, FaultInvalid, parse_command
from torchtitan_rl_ft.job.chaos.role import NAME, job_injector
from torchtitan_rl_ft.job.chaos.schedule import Schedule, keyed
from torchtitan_rl_ft.reports.liveness import require_head

FILES = "chaos-command-*.json"
"""The InjectionLog of each running command, named by its pid and start time."""

_OWNER = re.compile(r"chaos-command-(\d+)-(\d+\.\d+)")


class _Printer:
    """An EventSink that also prints each fault that is injected, lifted or missed."""

    def __init__(self, events: EventSink) -> None:
        self._events = events
        self.missed = 0

    def emit(self, kind: Kind, **fields: Any) -> None:
        self._events.emit(kind, **fields)
        cause = fields.get("cause")
        if kind is Kind.WARN:
            self.missed += 1
            print(f"torchtitan: error: chaos: {cause}", file=sys.stderr, flush=True)
        elif fields.get("phase") == "inject":
            print(
                f"injected: {cause}: {fields['subject']}{on_nodes(fields.get('nodes', []))} "
                f"(pid {fields['pid']}), {fields['late_s']:.3f} s after it was due",
                flush=True,
            )
        elif fields.get("phase") == "lift":
            print(f"lifted: {cause}: {fields['subject']}", flush=True)


def _print_strike(line: Mapping[str, Any]) -> None:
    """Print the event with which a victim reports that an order has struck it."""
    victim = "{subject} (pid {pid})".format(**line["data"])
    print(f"injected: {line['cause']}: {victim}, in step {line['step']}", flush=True)


def main_inject(path: str, lines: Sequence[str]) -> int:
    """Inject `lines` into the job of a run folder and wait until the last one is over. Raises
    ConfigError, OSError."""
    resolved = _job(path)
    folder = resolved.run_folder
    stop = stop_event()
    schedule = Schedule(keyed(_faults(lines, resolved)), time.monotonic())
    me = ProcessId.current()
    log = InjectionLog(folder, FILES.replace("*", f"{me.pid}-{me.start_time:.2f}"))
    events = EventLog(folder.events, run=folder.path.name, role=NAME, name=NAME, attempt=0)
    printer = _Printer(events)
    try:
        with job_injector(
            resolved, schedule, log, printer, int.from_bytes(os.urandom(4))
        ) as injector:
            injector.on_strike = _print_strike
            injector.catch_up()
            late = schedule.too_late(time.monotonic())
            if late:
                raise ConfigError([f"{fault.line!r}: that moment has passed" for fault in late])
            for abandoned in _logs_of_killed_commands(folder):
                injector.lift_abandoned(abandoned)
                abandoned.remove()
            injector.run(stop, over=lambda: injector.done() or not is_up(folder))
    finally:
        log.remove()
        events.close()
    if stop.is_set():
        return ExitCode.INTERRUPTED
    if not injector.done():
        message = f"error: the job in {folder.path} has ended before all faults were injected"
        print(f"torchtitan: {message}", file=sys.stderr)
        return ExitCode.FAILED
    return ExitCode.FAILED if printer.missed else ExitCode.DONE


def main_record(path: str, file: str) -> int:
    """Write the trace of a run's faults to `file`. Raises ConfigError, OSError."""
    folder = RunFolder(path)
    events = folder.events if folder.path.is_dir() else Path(path)
    if not events.is_file():
        raise ConfigError(f"{path} is neither a run folder nor an events.jsonl file")
    try:
        found = trace.record(JsonlTail(events, parse=read_event))
    except (FaultInvalid, KeyError) as e:
        raise ConfigError(f"{events} has a fault that this version does not know: {e}") from e
    if not found:
        raise ConfigError(f"{events} has no injected faults to record")
    trace.save(Path(file), events.parent.name, found)
    print(f"recorded {len(found)} faults from {events} in {file}")
    return ExitCode.DONE


def is_up(folder: RunFolder) -> bool:
    """Whether a role of the job is alive on this host. Serving does not count, since it can outlive
    a job."""
    here = (r for r in folder.roles() if r.host == socket.gethostname())
    return any(r.alive() for r in here if r.name != "serving")


def _job(path: str) -> Resolved:
    """The configuration of the job that runs in a run folder. Raises ConfigError."""
    folder = RunFolder(path)
    if not folder.resolved_config.exists():
        raise ConfigError(f"{path} is not the run folder of a job")
    require_head(folder, "chaos")
    if not is_up(folder):
        raise ConfigError(f"no job runs in {folder.path}: it has ended, or never started")
    return Resolved.read(folder.path)


def _faults(lines: Sequence[str], resolved: Resolved) -> list[Fault]:
    """Raises a ConfigError that lists every wrong line."""
    found, problems = [], []
    for line in lines:
        try:
            fault = parse_command(line)
            problem = why_impossible(fault, resolved)
        except FaultInvalid as e:
            problems.append(f"{line!r}: {e}")
            continue
        found.append(fault)
        if problem is not None:
            problems.append(f"{line!r}: {problem}")
    if problems:
        raise ConfigError(problems)
    return found


def _logs_of_killed_commands(folder: RunFolder) -> list[InjectionLog]:
    """Find the logs of earlier commands that died before they could lift their faults."""
    logs = []
    for file in folder.path.glob(FILES):
        owner = _OWNER.fullmatch(file.stem)
        if owner is not None and not ProcessId(int(owner[1]), float(owner[2])).alive():
            logs.append(InjectionLog(folder, file.name))
    return logs
