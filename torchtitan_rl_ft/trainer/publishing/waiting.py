"""Lets rank 0 do slow work while the other ranks of its group wait."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait

from torchtitan_rl_ft.base.liveness import progress
from torchtitan_rl_ft.trainer.group_link import GroupLink

POLL_S = 0.5


def ask_slowly[T](
    link: GroupLink,
    call: Callable[[], T],
    on_progress: Callable[[], None],
    measure: Callable[[], float] = progress.count,
) -> T:
    """Like `GroupLink.ask`, for a call that may outlast the timeout of a collective, which would
    end the group. It runs in a thread, so it must not be collective itself. All ranks call
    `on_progress` while `measure` changes on rank 0."""
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(call())
        except BaseException as e:
            result.set_exception(e)

    if link.is_leader:  # a daemon, so that a file system that hangs cannot keep the process alive
        threading.Thread(target=run, name="publish", daemon=True).start()
    done, seen = False, None
    while not done:
        before = seen
        done, seen = link.ask(lambda: (bool(wait([result], POLL_S).done), measure()))
        if seen != before:
            on_progress()
    return link.ask(result.result)
