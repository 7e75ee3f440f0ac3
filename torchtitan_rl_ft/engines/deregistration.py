"""Removes an engine from external routers before it is killed, and retries if that fails."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from torchtitan_rl_ft.concurrency.repeats import doubling
from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink

DEADLINE_S = 2.0
"""How long an engine's retirement waits for a hook."""

RETRY_S = 0.5
LONGEST_RETRY_S = 10.0
RETRIES = 60


class DeregistrationFailed(Exception):
    """The router still lists the engine."""


Hook = Callable[[Engine], Awaitable[None]]
"""Unlists an engine, which may be dead, by its address. Raises DeregistrationFailed."""


class Deregistration:
    """Calls `hooks` for each engine that retires. A hook that fails is called again, with
    growing delays."""

    def __init__(self, events: EventSink) -> None:
        self.hooks: list[Hook] = []
        self._events = events
        self._pending: dict[asyncio.Task[None], str] = {}

    @property
    def pending_urls(self) -> set[str]:
        """Addresses of retired engines that a router still lists. New engines must avoid them."""
        return set(self._pending.values())

    async def forget(self, engine: Engine) -> None:
        """Call all hooks, wait up to `DEADLINE_S`, and retry failures in the background."""
        await asyncio.gather(*(self._first(hook, engine) for hook in self.hooks))

    async def close(self) -> None:
        for task in self._pending:
            task.cancel()
        await asyncio.gather(*self._pending, return_exceptions=True)

    async def _first(self, hook: Hook, engine: Engine) -> None:
        problem = await _call(hook, engine)
        if problem is None:
            return
        self._warn(engine, f"{engine.name} is still registered; retrying: {problem}")
        task = asyncio.create_task(self._again(hook, engine))
        self._pending[task] = engine.client.url
        task.add_done_callback(self._pending.pop)

    async def _again(self, hook: Hook, engine: Engine) -> None:
        pauses, problem = doubling(RETRY_S, LONGEST_RETRY_S), None
        for _ in range(RETRIES):
            await asyncio.sleep(next(pauses))
            if (problem := await _call(hook, engine)) is None:
                return
        self._warn(engine, f"{engine.client.url} stays registered: {problem}")

    def _warn(self, engine: Engine, cause: str) -> None:
        ev.emit(self._events, ev.Warn, cause=cause, subject=engine.name)


async def _call(hook: Hook, engine: Engine) -> str | None:
    """Returns the error, or None on success."""
    try:
        async with asyncio.timeout(DEADLINE_S):
            await hook(engine)
    except DeregistrationFailed as e:
        return str(e)
    except TimeoutError:
        return f"no answer within {DEADLINE_S:g} s"
    return None
