"""The time limit of a call of the user's code. It stands still while the job makes that wait."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar

from torchtitan_rl_ft.base.liveness.stall_limit import stall_limit

kept_waiting: ContextVar[Callable[[], bool]] = ContextVar("kept_waiting", default=lambda: False)
"""Tells whether the current task's call is waiting for a frozen group, such as a judge."""


def call_limit(limit_s: float) -> AbstractAsyncContextManager[None]:
    """Raise TimeoutError after `limit_s`, not counting such waits and stalls of this process."""
    return stall_limit(limit_s, lambda: None, paused=kept_waiting.get())
