"""Fault traces: the faults that were injected into one run, for replay in another.

A trace is a JSON file: {"format": FORMAT, "run": name, "faults": [Recorded, ...]}.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import Kind, read_event
from torchtitan_rl_ft.job.chaos.plan import Fault, parse, parse_command
from torchtitan_rl_ft.job.chaos.training_clock import SEGMENT_STARTS, TrainingClock

FORMAT = "torchtitan_rl_ft fault trace 1"
MIN_S = 0.001
"""The plan syntax does not accept a time of 0 s."""


class TraceInvalid(ValueError):
    """The file is not a valid trace."""


class Recorded(msgspec.Struct, frozen=True):
    """One injected fault, with its moment on each of the clocks that a replay may follow."""

    action: str = msgspec.field(name="deed")  # names the process that was hit, never "any ..."
    after_s: float | None  # training time; None before the first commit
    start_s: float  # since the start of the run segment
    step: int  # the last committed step
    step_s: float  # since that commit

    def fault(self, by: str) -> Fault:
        """The fault for a replay `by` "time" of training or by "step". A fault from before the
        first commit is timed from the start of the job. Raises FaultInvalid."""
        if (by == "step" or self.after_s is None) and parse_command(self.action).site:
            moment = f"in step {self.step + 1}"
        elif self.after_s is None:
            moment = f"after {self.start_s:.3f} s"
        elif by == "step":
            moment = f"at step {self.step} plus {self.step_s:.3f} s"
        else:
            moment = f"after {self.after_s:.3f} s of training"
        return parse(f"{self.action} {moment}")


def record(lines: Iterable[Mapping[str, Any]]) -> list[Recorded]:
    """The faults since the run last started from step 0, from the lines of its events.jsonl.

    Raises FaultInvalid if they use a syntax that this version does not know.
    """
    found: list[Recorded] = []
    clock, step, segment_s, commit_s = TrainingClock(), 0, 0.0, 0.0
    for line in lines:
        clock.see(line)
        mono_s, kind, phase = float(line.get("mono_s", 0.0)), line.get("kind"), line.get("phase")
        if kind == Kind.RUN and phase in SEGMENT_STARTS:
            segment_s = commit_s = mono_s
            if phase == "start":
                found, step = [], 0
        elif kind == Kind.COMMIT:
            step, commit_s = int(line.get("step") or 0), mono_s
        elif kind == Kind.CHAOS and phase == "inject":
            action = parse_command(str(line.get("cause"))).action(str(line["data"]["subject"]))
            after_s = clock.training_s(mono_s)
            after_s = None if after_s is None else _rounded(after_s)
            start_s, step_s = _rounded(mono_s - segment_s), _rounded(mono_s - commit_s)
            found.append(Recorded(action, after_s, start_s, step, step_s))
    return found


def save(path: Path, run: str, faults: Iterable[Recorded]) -> None:
    """Write the faults of the run named `run` as a trace. Raises OSError."""
    trace = {"format": FORMAT, "run": run, "faults": msgspec.to_builtins(list(faults))}
    path.write_text(json.dumps(trace, indent=1) + "\n")


def load(path: Path) -> list[Recorded]:
    """Read a trace, or the events.jsonl of a run. Raises TraceInvalid."""
    try:
        text = path.read_text()
    except (OSError, UnicodeDecodeError) as e:
        raise TraceInvalid(f"{path} cannot be read: {e}") from None
    try:
        document = json.loads(text)
    except (ValueError, RecursionError):
        document = None
    try:
        if isinstance(document, dict) and "faults" in document:
            return _read(document)
        found = record(JsonlTail(path, parse=read_event))
    except (msgspec.ValidationError, KeyError, TypeError, ValueError) as e:
        raise TraceInvalid(f"{path}: {type(e).__name__}: {e}") from None
    if not found:
        raise TraceInvalid(
            f"{path} holds no injected fault: name a trace from `torchtitan chaos --record`, or "
            "the events.jsonl of a run with injected faults"
        )
    return found


def _read(trace: Mapping[str, Any]) -> list[Recorded]:
    """Check the format of a trace and the syntax of all its faults, and return them."""
    if trace.get("format") != FORMAT:
        raise ValueError(f"its format is {trace.get('format')!r}, expected {FORMAT!r}")
    found = msgspec.convert(trace["faults"], list[Recorded])
    for fault, by in itertools.product(found, ("time", "step")):
        fault.fault(by)  # raises FaultInvalid
    return found


def _rounded(seconds: float) -> float:
    return max(MIN_S, round(seconds, 3))
