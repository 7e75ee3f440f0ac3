"""Drains an engine, so that its cache can be flushed, its memory released or its slot given up."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Protocol

from torchtitan_rl_ft.engines.client import EngineRefused
from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.errors import ENGINE_ERRORS
from torchtitan_rl_ft.engines.states import EngineState

DRAIN_POLL_S = 0.05

ANSWER_S = 1.0
"""The least timeout of a call, so that the last one can still report the queues."""

IN_FLIGHT = "in flight here"


class NotIdle(TimeoutError):
    """Requests remain at the time limit. The message gives their number in each queue."""


class Drained(Protocol):
    """The part of an engine's client that `drain` uses."""

    async def queues(self, timeout_s: float) -> Mapping[str, int]: ...

    async def abort_all(self, timeout_s: float) -> None: ...


async def drain(
    name: str,
    client: Drained,
    in_flight: Callable[[], int],
    limit_s: float,
    clock: Callable[[], float] = time.monotonic,
) -> None:
    """Abort requests until the engine's queues are empty, including those between prefill and
    decode, and no answer is `in_flight`. Raises NotIdle."""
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


async def drain_and_flush(engine: Engine, limit_s: float) -> None:
    """Drain the engine until it flushes its cache, which it does only when it is fully idle. Its
    queues look empty sooner: with overlap scheduling, a batch outlives its last answer.

    Raises NotIdle and the errors of the client.
    """
    end = time.monotonic() + limit_s
    while True:
        await drain(engine.name, engine.client, lambda: engine.in_flight, end - time.monotonic())
        try:
            return await engine.client.flush(max(ANSWER_S, end - time.monotonic()))
        except EngineRefused as e:
            if e.status != HTTPStatus.BAD_REQUEST or time.monotonic() + DRAIN_POLL_S >= end:
                raise
        await asyncio.sleep(DRAIN_POLL_S)


async def preempt(engine: Engine, limit_s: float, reason: str) -> None:
    """Abort the engine's requests within `limit_s`, so that they continue elsewhere with the tokens
    generated so far.

    Waits for a running install, and then keeps the engine's lock, so that no new work starts.
    """
    end = time.monotonic() + limit_s
    try:
        async with asyncio.timeout(limit_s):
            await engine.lock.acquire()
            if engine.state not in (EngineState.SERVING, EngineState.STALE):
                return
            engine.move(EngineState.DRAINING, reason)
            left_s = max(0.001, end - time.monotonic())
            await drain(engine.name, engine.client, lambda: engine.in_flight, left_s)
    except (TimeoutError, *ENGINE_ERRORS):
        return  # requests continue elsewhere from the tokens that were streamed
