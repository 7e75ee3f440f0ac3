"""Drains an engine, so that its cache can be flushed, its memory released or its slot given up."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Protocol

from torchtitan_rl_ft.base.liveness.clock import Deadline
from torchtitan_rl_ft.serving.engines.client import EngineRefused
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.errors import ENGINE_ERRORS
from torchtitan_rl_ft.serving.engines.states import EngineState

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


async def drain(name: str, client: Drained, in_flight: Callable[[], int], limit_s: float) -> None:
    """Abort requests until the engine's queues are empty, including those between prefill and
    decode, and no answer is `in_flight`. Raises NotIdle."""
    deadline = Deadline(limit_s)
    while True:
        lengths = await client.queues(deadline.left_s(ANSWER_S))
        busy = {queue: n for queue, n in lengths.items() if n}
        n = in_flight()
        if n:
            busy[IN_FLIGHT] = n
        if not busy:
            return
        if deadline.expired():
            queues = ", ".join(f"{queue} {n}" for queue, n in sorted(busy.items()))
            raise NotIdle(f"{name} is not idle after {limit_s:.3g} s: {queues}")
        await client.abort_all(deadline.left_s(ANSWER_S))
        await asyncio.sleep(DRAIN_POLL_S)


async def drain_and_flush(engine: Engine, limit_s: float) -> None:
    """Drain the engine until it flushes its cache, which it does only when it is fully idle. Its
    queues look empty sooner: with overlap scheduling, a batch outlives its last answer.

    Raises NotIdle and the errors of the client.
    """
    deadline = Deadline(limit_s)
    while True:
        await drain(engine.name, engine.client, lambda: engine.in_flight, deadline.left_s())
        try:
            return await engine.client.flush(deadline.left_s(ANSWER_S))
        except EngineRefused as e:
            if e.status != HTTPStatus.BAD_REQUEST or deadline.left_s() <= DRAIN_POLL_S:
                raise
        await asyncio.sleep(DRAIN_POLL_S)


async def preempt(engine: Engine, limit_s: float, reason: str) -> None:
    """Abort the engine's requests within `limit_s`, so that they continue elsewhere with the tokens
    generated so far.

    Waits for a running install, and then keeps the engine's lock, so that no new work starts.
    """
    deadline = Deadline(limit_s)
    try:
        async with asyncio.timeout(limit_s):
            await engine.lock.acquire()
            if engine.state not in (EngineState.SERVING, EngineState.STALE):
                return
            engine.move(EngineState.DRAINING, reason)
            await drain(engine.name, engine.client, lambda: engine.in_flight, deadline.left_s())
    except (TimeoutError, *ENGINE_ERRORS):
        return  # requests continue elsewhere from the tokens that were streamed
