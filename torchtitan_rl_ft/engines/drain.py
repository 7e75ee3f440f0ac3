"""Drain an engine whose slot is lent or removed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Protocol

from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.states import EngineState
from torchtitan_rl_ft.engines.updates import ENGINE_ERRORS

DRAIN_POLL_S = 0.05

ANSWER_S = 1.0
"""What one question may take beyond the limit, for the last answer to name the queues."""

IN_FLIGHT = "in flight here"


class NotIdle(TimeoutError):
    """Requests are left at the limit; the message names the queues and how many are in each."""


class Drained(Protocol):
    """What `drain` asks of an engine."""

    async def queues(self, timeout_s: float) -> Mapping[str, int]: ...

    async def abort_all(self, timeout_s: float) -> None: ...


async def drain(
    name: str,
    client: Drained,
    in_flight: Callable[[], int],
    limit_s: float,
    clock: Callable[[], float] = time.monotonic,
) -> None:
    """Abort until idle: no request in any of the engine's queues, those between prefill and decode
    included, and none whose answer is still awaited here (`in_flight`). Raises NotIdle."""
    end = clock() + limit_s

    def left_s() -> float:
        return max(ANSWER_S, end - clock())

    while True:
        busy = {queue: n for queue, n in (await client.queues(left_s())).items() if n}
        if n := in_flight():
            busy[IN_FLIGHT] = n
        if not busy:
            return
        if clock() >= end:
            queues = ", ".join(f"{queue} {n}" for queue, n in sorted(busy.items()))
            raise NotIdle(f"{name} is not idle after {limit_s:.3g} s: {queues}")
        await client.abort_all(left_s())
        await asyncio.sleep(DRAIN_POLL_S)


async def preempt(engine: Engine, limit_s: float, reason: str) -> None:
    """Take what an engine is doing away from it, with all tokens that it has drawn, as far as it
    lets go of it within `limit_s`. An install in work is waited for. Nothing new begins on it: it
    is left draining, or the next that needs it to be quiet waits for ever."""
    end = time.monotonic() + limit_s
    try:
        async with asyncio.timeout(limit_s):
            await engine.quiet.acquire()
            if engine.state not in (EngineState.SERVING, EngineState.STALE):
                return
            engine.move(EngineState.DRAINING, reason)
            left_s = max(0.001, end - time.monotonic())
            await drain(engine.name, engine.client, lambda: engine.in_flight, left_s)
    except (TimeoutError, *ENGINE_ERRORS):
        return  # requests go on elsewhere from the tokens that they were told
