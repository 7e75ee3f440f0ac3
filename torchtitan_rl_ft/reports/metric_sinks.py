"""Copy `metrics.jsonl` to TensorBoard and W&B, from a side thread of the rollout role.

Each sink records its position in a small file, so a restarted or resumed job continues where the
last one stopped. Steps that a rewind undid are withdrawn first. A sink that fails is retried.
"""

from __future__ import annotations

import functools
import itertools
import json
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Protocol

from torchtitan_rl_ft.concurrency.repeats import Once, doubled
from torchtitan_rl_ft.events.jsonl import JsonlTail
from torchtitan_rl_ft.events.log import EventSink, first_line, warn
from torchtitan_rl_ft.events.metric_rows import Row, read_metrics, read_row
from torchtitan_rl_ft.files import write_atomic
from torchtitan_rl_ft.liveness import pulse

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


History = Callable[[], Iterable[Row]]


class MetricSink(Protocol):
    """A destination for numbers by step. Raises whatever its library raises."""

    def begin(self, step: int, rewinds: int, history: History | None) -> None:
        """Withdraw `step` and later steps. `rewinds` counts the rewinds so far. If this call is a
        rewind, `history` returns the rows before `step` that are still valid."""

    def write(self, step: int, values: Mapping[str, float]) -> None: ...

    def flush(self) -> None: ...

    def close(self) -> None: ...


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
    """Brings one sink up to the end of `metrics.jsonl`."""

    def __init__(
        self, path: Path, cursor: Path, make_sink: Callable[[], MetricSink], log_freq: int = 1
    ) -> None:
        """Only step 1 and the multiples of `log_freq` are written."""
        self._path, self._cursor, self._make_sink = path, cursor, make_sink
        self._log_freq = log_freq
        self._sink: MetricSink | None = None
        self._begun = False
        self._offset, self._step, self._rewinds = _read_cursor(cursor)

    def follow(self) -> None:
        """If the sink raises, the next call writes the same rows again."""
        if JsonlTail(self._path).size() < self._offset:  # the cursor is an earlier run's
            self._offset, self._step, self._begun = 0, sys.maxsize, False
        tail = JsonlTail(self._path, offset=self._offset, parse=read_row)
        for lines in filter(None, tail.blocks()):
            self._write(lines, tail.offset)

    def _write(self, lines: list[Row], offset: int) -> None:
        self._sink = self._sink or self._make_sink()
        begun, self._begun = self._begun, False
        last, rewinds = self._step, self._rewinds
        for line in lines:
            step = line["step"]
            goes_back = step <= last
            if goes_back or not begun:
                rewinds += goes_back
                history = functools.partial(standing, self._path, step) if goes_back else None
                self._sink.begin(step, rewinds, history)
            begun, last = True, step
            if step == 1 or step % self._log_freq == 0:
                self._sink.write(step, titan_values(line))
        self._sink.flush()
        self._offset, self._step, self._rewinds = offset, last, rewinds
        cursor = {"offset": self._offset, "step": last, "rewinds": rewinds}
        write_atomic(self._cursor, json.dumps(cursor).encode())
        self._begun = True

    def close(self) -> None:
        if self._sink is not None:
            self._sink.close()


def standing(path: Path, before: int) -> Iterator[Row]:
    """The rows before step `before` that no rewind has undone. Reads the file twice, so that it
    holds only the rewinds in memory."""
    steps = itertools.pairwise(row["step"] for row in read_metrics(path))
    rewinds = [(i, b) for i, (a, b) in enumerate(steps) if b <= a]
    for i, row in enumerate(read_metrics(path)):
        if row["step"] < before and all(at < i or row["step"] < to for at, to in rewinds):
            yield row


def _read_cursor(path: Path) -> tuple[int, int, int]:
    """The offset, the last step and the number of rewinds. A damaged file starts over."""
    try:
        cursor = json.loads(path.read_bytes())
        return int(cursor["offset"]), int(cursor["step"]), int(cursor["rewinds"])
    except (OSError, ValueError, KeyError, TypeError):
        return 0, 0, 0


class MetricSinks:
    """The side thread that feeds all sinks."""

    def __init__(self, followers: Mapping[str, Follower], events: EventSink) -> None:
        self._followers, self._events = followers, events
        self._closing = threading.Event()
        self._once = Once()
        self._thread = threading.Thread(target=self._run, name="metric-sinks", daemon=True)

    def start(self) -> None:
        if self._followers:
            self._thread.start()

    def close(self) -> None:
        """Call this after the last row is written."""
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        pulse.keep_house()
        failures = 0
        while not self._closing.wait(doubled(POLL_S, failures, RETRY_MAX_S)):
            fine = [self._guarded(name, f.follow) for name, f in self._followers.items()]
            failures = 0 if all(fine) else failures + 1
        for name, follower in self._followers.items():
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
