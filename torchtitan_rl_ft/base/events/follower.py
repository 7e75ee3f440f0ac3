"""Keep a run model up to date with the files of a run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain

from torchtitan_rl_ft.base.events import model_cache
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import Event, parse_event
from torchtitan_rl_ft.base.events.metric_rows import Row, read_row
from torchtitan_rl_ft.base.events.model import RunModel
from torchtitan_rl_ft.base.events.order import DISORDER_S, in_order, last_segment_offset
from torchtitan_rl_ft.base.events.types import Symptom, TypedEvent, decode_line
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage import pause


class RunFollower:
    """Folds new lines into `model`. Not thread-safe. Reading raises OSError.

    Each poll applies every complete line, so all views of the model see the same events. A line
    that is written late, after a poll has read a younger one, is applied out of order.
    """

    def __init__(self, folder: RunFolder, model: RunModel, late_s: float = 0.0) -> None:
        """`late_s` is how long an event may take to arrive from another node."""
        self.folder, self.model, self._disorder_s = folder, model, DISORDER_S + late_s
        self._events = JsonlTail(folder.events, parse=decode_line)
        self._metrics = JsonlTail(folder.metrics, parse=read_row)
        self._listeners: list[tuple[Callable[[TypedEvent], None], Callable[[Row], None]]] = []
        self._unwritten: set[tuple[int, float]] = set()  # pid and time

    @property
    def unreadable(self) -> int:
        """Lines of the event log that are truncated or that this version cannot read."""
        return self._events.unreadable

    def listen(self, on_event: Callable[[TypedEvent], None], on_row: Callable[[Row], None]) -> None:
        """Call back for each later line, after the model has applied it."""
        self._listeners.append((on_event, on_row))

    def restore(self) -> None:
        """Replace `model` by the run's cached model, if that has read further."""
        found = model_cache.load(self.folder, self.model, self._events.offset)
        if found is not None:
            model, (self._events.offset, self._metrics.offset, self._events.unreadable) = found
            model.job, model.measures_ettr = self.model.job, self.model.measures_ettr
            self.model = model

    def save(self) -> int:
        """Write the cached model, and return its offset in the event log."""
        position = model_cache.Position(self._events.offset, self._metrics.offset, self.unreadable)
        model_cache.save(self.folder, self.model, position)
        return position.events

    def poll(self) -> None:
        for _ in self.read():
            pass
        self._add_pause()

    def _add_pause(self) -> None:
        """The event that reports a pause may be waiting for the storage too."""
        board = pause.board_for(self.folder.path) if pause.cause() else None
        if board is None or any(r.symptom == Symptom.STORAGE for r in self.model.faults.lasting):
            return
        for path in board.events():
            with suppress(FileNotFoundError):
                event = parse_event(path.read_bytes())
                if event and event.cause == pause.cause():
                    self.add_unwritten(event)

    def read(self) -> Iterator[None]:
        """Apply what the files hold now. Yields after each line, so that a caller can give up."""
        # In this order, so that no row is read before its commit.
        metrics_size, events_size = self._metrics.size(), self._events.size()
        if (metrics_size, events_size) == (self._metrics.offset, self._events.offset):
            return
        if self._events.offset == 0:  # ETTR is the expensive part, and only the last one is shown
            measures_ettr, self.model.measures_ettr = self.model.measures_ettr, False
            try:
                yield from self._read_events(last_segment_offset(self.folder.events))
            finally:
                self.model.measures_ettr = measures_ettr
        yield from self._read_events(events_size)
        for row in chain.from_iterable(self._metrics.blocks(metrics_size)):
            self.model.add_metrics(row)
            for _, on_row in self._listeners:
                on_row(row)
            yield

    def _read_events(self, until: int) -> Iterator[None]:
        for event in in_order(chain.from_iterable(self._events.blocks(until)), self._disorder_s):
            if (event.writer_pid, event.mono_s) not in self._unwritten:
                self._apply(event)
            yield

    def add_unwritten(self, event: Event) -> None:
        """Apply an event that the log lacks. Its line is skipped if it is written later."""
        self._unwritten.add((event.pid, event.mono_s))
        with suppress(ValueError):  # as for a line
            typed = decode_line(event.to_line())
            if typed is not None:
                self._apply(typed)

    def _apply(self, event: TypedEvent) -> None:
        self.model.add(event)
        for on_event, _ in self._listeners:
            on_event(event)

    def skip_to_last_segment(self) -> None:
        """Before the first poll: ignore earlier run segments, and the rows of earlier steps."""
        self._events.offset = last_segment_offset(self.folder.events)
        self._metrics.offset = self._metrics.size()
