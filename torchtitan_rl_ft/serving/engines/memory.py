"""Releases the memory of one colocated engine.

The order is: stop routing (PAUSED), wait for a running probe, drain, flush the prefix cache, and
release. SGLang refuses to release memory while it is busy. The next install restores the memory
(see weights/installer.py).
"""

from __future__ import annotations

from torchtitan_rl_ft.base.liveness.clock import Deadline
from torchtitan_rl_ft.base.rpc import RouteRefusal
from torchtitan_rl_ft.serving.engines.drain import NotIdle, drain_and_flush
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.errors import ENGINE_ERRORS
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.serving.engines.updates import Retire, exclusive


class ReleaseFailed(RouteRefusal):
    """An engine did not release its memory. It was retired, which also frees the memory."""

    status = 504


async def release(engine: Engine, limit_s: float) -> None:
    """Release the memory of an engine that is up. On failure, retire it and raise ReleaseFailed."""
    deadline = Deadline(limit_s)
    if engine.state is EngineState.SERVING:
        engine.move(EngineState.PAUSED, "releasing its memory")
    try:
        async with exclusive(engine, limit_s):
            if engine.state is EngineState.SERVING:  # an install has just finished
                engine.move(EngineState.PAUSED, "releasing its memory")
            if engine.state not in (EngineState.PAUSED, EngineState.STALE):
                raise Retire(f"is {engine.state} when its memory is needed: {engine.reason}")
            if engine.client.all_released:
                return
            if engine.client.released:  # SGLang cannot flush without its memory
                raise Retire(f"has restored only a part of its memory: {engine.reason}")
            await drain_and_flush(engine, deadline.left_s())
            # From here on, its weights must not be served, even if the call fails.
            engine.version = engine.digest = None
            engine.unproved = False
            await engine.client.release_memory(deadline.left_s())
    except (NotIdle, Retire, *ENGINE_ERRORS) as e:
        reason = f"memory not released: {e}"
        engine.mark_dead(reason)
        raise ReleaseFailed(f"{engine.name}: {reason}") from e
