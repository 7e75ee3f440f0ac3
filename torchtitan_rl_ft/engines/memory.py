"""Colocated engines give their memory up while the trainer computes.

The order: no more requests (PAUSED), no probe (a barrier), nothing that runs, waits or travels
between prefill and decode, an empty prefix cache, then the memory. SGLang's scheduler ends when it
is asked for its memory while it is not idle, so it is never asked. What an install does later is in
weights/installer.py: weights back, loaded, cache back, proved.
"""

from __future__ import annotations

import time

from torchtitan_rl_ft.engines.drain import NotIdle, drain
from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.states import EngineState
from torchtitan_rl_ft.engines.updates import ENGINE_ERRORS, Retire, quiet


class ReleaseFailed(Exception):
    """An engine would not give its memory up; it has been retired, which frees the memory too."""


async def release(engine: Engine, limit_s: float) -> None:
    """Have an engine that serves give its memory up. Raises ReleaseFailed; the engine then goes."""
    end = time.monotonic() + limit_s

    def left_s() -> float:
        return max(0.001, end - time.monotonic())

    if engine.state is EngineState.SERVING:
        engine.move(EngineState.PAUSED, "gives its memory up")
    try:
        async with quiet(engine, limit_s):
            if engine.state is EngineState.SERVING:  # an install was in work
                engine.move(EngineState.PAUSED, "gives its memory up")
            if engine.state is not EngineState.PAUSED:
                raise Retire(f"is {engine.state} when its memory is needed: {engine.reason}")
            await drain(engine.name, engine.client, lambda: engine.in_flight, left_s())
            await engine.client.flush(left_s())
            # Whatever happens from here on, it holds nothing that may be served.
            engine.version = engine.digest = None
            await engine.client.release_memory(left_s())
    except (NotIdle, Retire, *ENGINE_ERRORS) as e:
        reason = f"memory not released: {e}"
        engine.mark_dead(reason)
        raise ReleaseFailed(f"{engine.name}: {reason}") from e
