"""Keep the folder of a long run small, and quick to read.

The supervisor shortens the logs. Now and then it runs this module as a process, which updates the
caches of the run model and then removes old event details.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import os
import sys
import threading
import time
from pathlib import Path

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import EventSink, warn
from torchtitan_rl_ft.base.events.parts import limit_details
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.host.log_tail import shorten
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.reports.following import DETAIL_S, follower_of

NAME = "upkeep"
INTERVAL_S = 10.0
WATCH_INTERVAL_S = 0.05
"""For rollout's log, to which the user's code prints."""

MB = 2**20

CACHE_EVERY_BYTES = 4 * MB
"""The caches are updated after this many bytes of events."""

_shortening = threading.Lock()


async def keep_up(resolved: Resolved, events: EventSink) -> None:
    """Runs until cancelled. Each kind of failure causes one warning, and is retried."""
    folder, keys = resolved.run_folder, resolved.sections.observability
    every = min(CACHE_EVERY_BYTES, keys.event_detail_mb * MB / 2 or CACHE_EVERY_BYTES)
    began_s, done, once, stop = time.time(), 0, Once(), threading.Event()
    log, limit_bytes = folder.log_file(NAME, folder.next_start_number(NAME)), int(keys.log_mb * MB)
    if limit_bytes:
        watch = functools.partial(_watch_rollouts_log, folder, limit_bytes, began_s, stop)
        threading.Thread(target=watch, name="log limit", daemon=True).start()
    try:
        while True:
            await asyncio.sleep(INTERVAL_S)
            try:
                if limit_bytes:
                    await asyncio.to_thread(shorten_logs, folder, limit_bytes, began_s)
                size = await asyncio.to_thread(JsonlTail(folder.events).size)
                if size >= done + every:
                    done = size
                    await _condense_in_child(folder, log)
            except OSError as e:
                if not once.first(e.errno):
                    continue
                if pause.excuses_failure():
                    once.forget(e.errno)
                else:
                    warn(events, f"cannot limit the size of the run folder: {e}")
    finally:
        stop.set()


def _watch_rollouts_log(
    folder: RunFolder, limit_bytes: int, since_s: float, stop: threading.Event
) -> None:
    """A reward or an environment that prints in a loop writes many megabytes a second."""
    log, found_s = Path(), -math.inf
    while not stop.wait(WATCH_INTERVAL_S):
        with contextlib.suppress(OSError):  # `keep_up` meets it too, and warns
            if time.monotonic() > found_s + 10 * WATCH_INTERVAL_S:
                found_s = time.monotonic()
                log = folder.log_file("rollout", folder.next_start_number("rollout") - 1)
            _shorten_if_long(log, limit_bytes, since_s)


async def _condense_in_child(folder: RunFolder, log: Path) -> None:
    """Folding takes seconds and memory, which the supervisor does not have to spare."""
    argv = [sys.executable, "-P", "-m", __name__, str(folder.path)]
    child = process.spawn(argv, log=log, env=os.environ)
    try:
        if await child.wait() > 0:  # a signal comes from the end of the job
            raise ChildProcessError(f"the snapshots were not updated, see {log}")
    finally:
        child.end()


def condense(resolved: Resolved) -> None:
    """Raises OSError."""
    offsets = []
    for detail_s in (None, DETAIL_S):
        follower = follower_of(resolved, detail_s)
        follower.poll()
        offsets.append(follower.save())
    keep_mb = resolved.sections.observability.event_detail_mb
    if keep_mb:
        limit_details(resolved.run_folder.events, int(keep_mb * MB), min(offsets))


def shorten_logs(folder: RunFolder, limit_bytes: int, since_s: float) -> None:
    """Shorten the logs that were written since the Unix time `since_s`. Raises OSError."""
    for log in folder.path.glob("logs/*/attempt_*.log"):
        with contextlib.suppress(FileNotFoundError):
            _shorten_if_long(log, limit_bytes, since_s)


def _shorten_if_long(log: Path, limit_bytes: int, since_s: float) -> None:
    with _shortening:
        stat = log.lstat()  # a link is short, so a log with two names is shortened once
        if stat.st_size > limit_bytes and stat.st_mtime >= since_s:
            shorten(log, limit_bytes)


if __name__ == "__main__":
    os.nice(10)
    condense(Resolved.read(Path(sys.argv[1]), only_to_look=True))
