"""Waits while the workers of the user's rewards and environment clean up after the rollout role."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.config.derived.cleanup import user_cleanup_s
from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.task.plugins.workers import finding
from torchtitan_rl_ft.task.plugins.workers.ending import END_SIGNAL

MARGIN = 1.125
"""A living rollout role reaches its limit first, because it can name the episodes."""

HURRY_S = 2.0
POLL_S = 0.05

_IN_STEP = finding.STEPPING, finding.ORPHAN


async def end_workers(
    run: Path,
    names: Sequence[str],
    cleanup_timeout_s: float,
    began_mono_s: float,
    hurry: Callable[[], bool] = lambda: False,
) -> str:
    """End the workers that have one of `names`. Return a warning if any had to be killed."""
    left = await asyncio.to_thread(finding.of_job, run, names)
    for worker in left:
        # One that is in a step may not have renamed itself yet. Unless it does, it ends unasked.
        if finding.ORPHAN in names or finding.name_of(worker.pid) not in _IN_STEP:
            process.kill(worker, END_SIGNAL)
    deadline_s = began_mono_s + MARGIN * user_cleanup_s(cleanup_timeout_s)
    while left := [p for p in left if process.can_run(p) and finding.name_of(p.pid) in names]:
        if time.monotonic() >= deadline_s:
            killed = listed([f"{finding.name_of(p.pid)} {p.pid}" for p in left])
            await process.kill_sessions(left, time.monotonic())
            return (
                f"killed {killed} before the clean-up of your code had ended "
                "(rollout.cleanup_timeout): release what it held"
            )
        if hurry():
            deadline_s = min(deadline_s, time.monotonic() + HURRY_S)
        await asyncio.sleep(POLL_S)
    return ""
