"""Copy `metrics.jsonl` to TensorBoard and W&B, from side threads of the rollout role.

Each sink records its position in a small file, so a restarted or resumed job continues where the
last one stopped. Steps that a rewind undid are withdrawn first. A sink that fails is retried.

An evaluation is written once, at its own step. It comes from its file, because the rows lack some:
the one before training, and any that ends after its step's row was written.
"""

from __future__ import annotations

import functools
import itertools
import json
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Protocol

from torchtitan_rl_ft.base.concurrency.repeats import Once, doubled
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import EventSink, first_line, warn
from torchtitan_rl_ft.base.events.metric_rows import Row, read_metrics, read_row
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.liveness import pulse

CURSOR = ".written.json"
POLL_S = 0.5
RETRY_MAX_S = 60.0
CLOSE_TIMEOUT_S = 10.0

TITAN_NAMES = {
    "loss": "loss_metrics/global_avg_loss",
    "time/step_s": "time_metrics/end_to_end(s)",
    "time/wait_batch_s": "time_metrics/data_loading(s)",
    "perf/tflops": "tflops",
    "perf/mfu_percent": "mfu(%)",
}
"""TorchTitan's names for the keys that it writes too."""

_COUNTERS = ("step", "commit", "batch")


EVAL = "eval/"

Values = Mapping[str, float]
History = Callable[[], Iterable[tuple[int, Values]]]


class MetricSink(Protocol):
    """A destination for numbers by step. Raises whatever its library raises."""

    def begin(self, step: int, rewinds: int, history: History, rewound: bool) -> None:
        """Withdraw `step` and later steps. `rewinds` counts the rewinds so far, and `rewound` says
        that this call is one. `history` returns the valid steps before `step`."""

    def write(self, step: int, values: Values) -> None:
        """A further call for the last step adds to it. An evaluation comes whole, in one call."""

    def flush(self) -> None: ...

    def close(self) -> None: ...

    def abandon(self) -> str:
        """Called from another thread if a call does not return. Keep that call from delaying the
        process's exit, and return what the user can do, if anything."""


def titan_values(row: Row) -> dict[str, float]:
    """The numbers of a row, under TorchTitan's names where it has them."""
    found = {
        TITAN_NAMES.get(key, key): float(value)
        for key, value in row.items()
        if value is not None and key not in _COUNTERS
    }
    if "tokens" in found and (step_s := row.get("time/step_s")):
        found["throughput(tps)"] = found["tokens"] / step_s
    return found


class Follower:
    """Brings one sink up to the end of `metrics.jsonl`.

    A sink may lose its last step in a kill, so the next process writes that step again.
    """

    def __init__(
        self,
        path: Path,
        cursor: Path,
        make_sink: Callable[[], MetricSink],
        evaluation: Callable[[int], Row],
        log_freq: int = 1,
    ) -> None:
        """Writes step 1, the multiples of `log_freq`, the evaluated steps and the last one.
        `evaluation` returns the metrics of a step's stored evaluation, or none."""
        self._path, self._cursor, self._make_sink = path, cursor, make_sink
        self._evaluation, self._log_freq = evaluation, log_freq
        self._sink: MetricSink | None = None
        self._written: list[Values] | None = None  # of the last row; None until the sink has begun
        self._offset, self._last, self._rewinds = _read_cursor(cursor)

    def follow(self) -> None:
        """If the sink raises, the next call writes the same rows again."""
        if JsonlTail(self._path).size() < self._offset:  # the cursor is an earlier run's
            self._offset, self._last, self._written = 0, {"step": sys.maxsize}, None
        if self._written is None and not self._last["step"]:  # connect while the engines start
            self._open().begin(0, self._rewinds, list, False)
            self._written = []
        tail = JsonlTail(self._path, offset=self._offset, parse=read_row)
        for rows in filter(None, tail.blocks()):
            self._write(rows, tail.offset)

    def _open(self) -> MetricSink:
        self._sink = self._sink or self._make_sink()
        return self._sink

    def _write(self, rows: list[Row], offset: int) -> None:
        sink = self._open()
        written, self._written = self._written, None
        last, rewinds = self._last, self._rewinds
        for row in rows:
            step = row["step"]
            if step <= last["step"]:
                rewinds += 1
                sink.begin(step, rewinds, functools.partial(self._history, step), True)
            else:
                self._complete(sink, last, written)
            for values in (written := self._parts(row)):
                sink.write(step, values)
            last = row
        sink.flush()
        self._offset, self._last, self._rewinds = offset, last, rewinds
        cursor = {"offset": offset, "step": last["step"], "rewinds": rewinds, "row": last}
        write_atomic(self._cursor, json.dumps(cursor).encode())
        self._written = written

    def _complete(
        self, sink: MetricSink, row: Row, written: list[Values] | None, is_last: bool = False
    ) -> None:
        """Write what the step of `row` has beyond `written`."""
        step = row["step"]
        if written is None:
            # Without the step's row, it cannot be written again and so must stay.
            first = step + 1 if step and len(row) == 1 else step
            sink.begin(first, self._rewinds, functools.partial(self._history, first), False)
            if first > step:
                return
        for values in self._parts(row, is_last):
            if values not in (written or ()):
                sink.write(step, values)

    def _parts(self, row: Row, is_last: bool = False) -> list[Values]:
        """The row, and its step's stored evaluation unless the row has that one: a new series
        evaluates the step again. Empty for a step that is not logged."""
        step = row["step"]
        if row.get(f"{EVAL}step") != step:  # it repeats an earlier evaluation
            row = {key: value for key, value in row.items() if not key.startswith(EVAL)}
        own, stored = titan_values(row), titan_values(self._evaluation(step))
        is_due = is_last or step == 1 or step % self._log_freq == 0
        if not (is_due or stored or f"{EVAL}step" in own):
            return []
        return [part for part in (own, {} if stored.items() <= own.items() else stored) if part]

    def _history(self, before: int) -> Iterator[tuple[int, Values]]:
        for row in itertools.chain([{"step": 0}], standing(self._path, before)):
            if row["step"] < before:
                yield from ((row["step"], values) for values in self._parts(row))

    def close(self) -> None:
        if self._parts(self._last, is_last=True):
            self._complete(self._open(), self._last, self._written, is_last=True)
        if self._sink is not None:
            self._sink.close()

    def abandon(self) -> str:
        return self._sink.abandon() if self._sink is not None else ""


def standing(path: Path, before: int) -> Iterator[Row]:
    """The rows before step `before` that no rewind has undone. Reads the file twice, so that it
    holds only the rewinds in memory."""
    steps = itertools.pairwise(row["step"] for row in read_metrics(path))
    rewinds = [(i, b) for i, (a, b) in enumerate(steps) if b <= a]
    for i, row in enumerate(read_metrics(path)):
        if row["step"] < before and all(at < i or row["step"] < to for at, to in rewinds):
            yield row


def _read_cursor(path: Path) -> tuple[int, Row, int]:
    """The offset, the last row and the number of rewinds. A damaged file starts over."""
    try:
        cursor = json.loads(path.read_bytes())
        row = read_row(json.dumps(cursor["row"]).encode()) if "row" in cursor else None
        return int(cursor["offset"]), row or {"step": int(cursor["step"])}, int(cursor["rewinds"])
    except (OSError, ValueError, KeyError, TypeError):
        return 0, {"step": 0}, 0


class MetricSinks:
    """A side thread for each sink, so that one which waits for its server delays no other."""

    def __init__(self, followers: Mapping[str, Follower], events: EventSink) -> None:
        self._followers, self._events = followers, events
        self._closing = threading.Event()
        self._once = Once()
        self._threads = {
            name: threading.Thread(target=self._run, args=[name], name="metric-sink", daemon=True)
            for name in followers
        }

    def start(self) -> None:
        for thread in self._threads.values():
            thread.start()

    def close(self) -> None:
        """Call this after the last row is written."""
        self._closing.set()
        end_s = time.monotonic() + CLOSE_TIMEOUT_S
        for name, thread in self._threads.items():
            thread.join(max(0.0, end_s - time.monotonic()))
            if thread.is_alive():
                cause = f"{name} has not taken the last metrics within {CLOSE_TIMEOUT_S:g} s"
                self._once.first(name)  # the abandoned call needs no warning of its own
                remedy = self._followers[name].abandon() or "metrics.jsonl has them"
                warn(self._events, f"{cause}; {remedy}")

    def _run(self, name: str) -> None:
        pulse.keep_house()
        follower, failures = self._followers[name], 0
        while not self._closing.wait(doubled(POLL_S, failures, RETRY_MAX_S)):
            failures = 0 if self._guarded(name, follower.follow) else failures + 1
        if self._guarded(name, follower.follow):
            self._guarded(name, follower.close)

    def _guarded(self, name: str, act: Callable[[], None]) -> bool:
        try:
            act()
        except Exception as e:  # the run does not depend on its sinks
            if self._once.first(name):
                cause = f"{type(e).__name__}: {first_line(e)}"
                warn(self._events, f"cannot write metrics to {name}, will retry: {cause}")
            return False
        return True
