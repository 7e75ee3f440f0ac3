"""Kill, stop and slow processes. A `ProcessId` includes the start time, so pid reuse is safe."""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Iterable, Iterator

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import ProcessId

DUTY_PERIOD_S = 0.2
"""The length of one stop-and-continue cycle of a slowed process."""

TREE_REFRESH_S = 1.0
"""How often to list the children of a slowed process. Listing takes much of a cycle."""


def tree(root: ProcessId) -> list[ProcessId]:
    """A process and its descendants."""
    return [root, *process.descendants(root)] if root.alive() else []


def kill(victim: ProcessId, *, whole_tree: bool = True) -> list[ProcessId]:
    """Send SIGKILL to a process, by default with its descendants. Returns the processes hit."""
    victims = tree(victim) if whole_tree else [victim]
    return [p for p in victims if process.kill(p)]


def stop(victim: ProcessId, *, whole_tree: bool = True) -> list[ProcessId]:
    """Send SIGSTOP: sockets stay open, but nothing answers. Returns the processes to `resume`."""
    if whole_tree:
        return sorted(process.freeze([victim]), key=lambda p: p.pid)
    return [victim] if process.kill(victim, signal.SIGSTOP) else []


def resume(stopped: Iterable[ProcessId]) -> None:
    """Send SIGCONT, newest process first, so that a parent wakes up after its children."""
    for victim in sorted(stopped, key=lambda p: -p.pid):
        process.kill(victim, signal.SIGCONT)


@contextlib.contextmanager
def stopped(victim: ProcessId, *, whole_tree: bool = True) -> Iterator[list[ProcessId]]:
    """Keep the process stopped inside the block."""
    held = stop(victim, whole_tree=whole_tree)
    try:
        yield held
    finally:
        resume(held)


def slow(
    victim: ProcessId,
    share: float,
    duration_s: float,
    *,
    whole_tree: bool = True,
    period_s: float = DUTY_PERIOD_S,
    ended: threading.Event | None = None,
) -> bool:
    """Stop the process for `share` (0 to 1) of each period. Blocks until `duration_s` has passed,
    `ended` is set or the process is gone, and leaves it running. Returns whether it is alive."""
    over = ended or threading.Event()
    end = time.monotonic() + duration_s
    members, listed_mono_s = [victim], float("-inf")
    while victim.alive() and not over.is_set():
        left_s = end - time.monotonic()
        if left_s <= 0:
            break
        if whole_tree and time.monotonic() - listed_mono_s > TREE_REFRESH_S:
            members, listed_mono_s = tree(victim), time.monotonic()
        try:
            for member in members:
                process.kill(member, signal.SIGSTOP)
            over.wait(min(share * period_s, left_s))
        finally:
            resume(members)
        over.wait(min((1 - share) * period_s, max(0.0, end - time.monotonic())))
    return victim.alive()


@contextlib.contextmanager
def slowed(victim: ProcessId, share: float, *, whole_tree: bool = True) -> Iterator[None]:
    """Keep the process slowed inside the block."""
    ended = threading.Event()
    thread = threading.Thread(
        target=slow,
        args=(victim, share, float("inf")),
        kwargs={"whole_tree": whole_tree, "ended": ended},
        daemon=True,
    )
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
