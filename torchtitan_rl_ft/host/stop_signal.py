"""SIGTERM and SIGINT as an event, for a process without an event loop."""

from __future__ import annotations

import os
import signal
import threading

_SIGNALS = frozenset((signal.SIGTERM, signal.SIGINT))


def stop_event() -> threading.Event:
    """An event that either signal sets. Call this once, from the main thread.

    A side thread sets it. A Python handler would not wake a wait that begins just after the
    signal, and would deadlock if it ran while the main thread holds the event's lock.
    """
    stop = threading.Event()
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    for signum in _SIGNALS:
        signal.signal(signum, lambda *_: None)

    def watch() -> None:
        while _SIGNALS.isdisjoint(os.read(reader, 64)):
            pass
        stop.set()

    threading.Thread(target=watch, name="stop-signal", daemon=True).start()
    return stop
