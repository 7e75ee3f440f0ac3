"""Ends the engines of a session whose serving role is gone, and removes the session.

This module uses only the standard library, because the reaper imports it.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from dataclasses import dataclass

from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.base.session_folder import SessionFolder
from torchtitan_rl_ft.serving.engines.records import EngineRecords, end_recorded
from torchtitan_rl_ft.weights.server.leftovers import remove_leftovers

CONNECT_TIMEOUT_S = 2.0


@dataclass(frozen=True)
class EnginesEnded:
    left: tuple[ProcessId, ...] = ()
    """The processes on this host that could not be killed."""

    problem: str | None = None
    """Why places on the cluster may be left. They end by themselves later."""


async def end_engines(folder: SessionFolder, deadline_mono_s: float) -> EnginesEnded:
    """Raises SessionUnreadable."""
    address = folder.cluster()
    if address is not None:
        why = await _free_places(address, folder.places_owner, deadline_mono_s)
        if why is None:
            return EnginesEnded()
        return EnginesEnded(
            problem=f"session {folder.id}: the Ray cluster at {address} {why}; any engines that "
            "are left there end by themselves after rollout.retain_ttl"
        )
    left: list[ProcessId] = []
    for engine in EngineRecords(folder.engines).read():
        await end_recorded(engine, deadline_mono_s)
        left += [m for m in engine.members if m.alive()]
    return EnginesEnded(tuple(left))


def remove(folder: SessionFolder) -> None:
    memory = folder.memory()
    folder.remove()
    if memory is not None:
        remove_leftovers(memory.parent)


async def is_listening(address: str) -> bool:
    """Whether a server accepts connections at HOST:PORT."""
    host, _, port = address.rpartition(":")
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
    except (OSError, ValueError):
        return False
    writer.close()
    return True


async def _free_places(address: str, owner: str, deadline_mono_s: float) -> str | None:
    """Returns why it failed. A child process does the work, because Ray blocks for minutes if its
    head does not answer, and ends a process whose cluster goes away."""
    if not await is_listening(address):
        return "is gone"
    try:
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-m", "torchtitan_rl_ft.serving.session.free_places", address, owner],
            capture_output=True,
            timeout=max(0.0, deadline_mono_s - clock.real()),
        )
    except subprocess.TimeoutExpired:
        return "does not answer"
    if done.returncode == 0:
        return None
    last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return f"cannot be used ({last_line})"
